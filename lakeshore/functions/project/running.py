Job = object


def current():
    return None
