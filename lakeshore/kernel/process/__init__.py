"""The code that runs within the ipykernel's process."""
