"""Many environments of Gymnasium and PettingZoo pickle only the arguments of their constructors."""
