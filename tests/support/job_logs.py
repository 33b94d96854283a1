"""Read a job's log independently of when the worker flushed it, which may be in the middle of a `print`."""


def joined(items):
    """Return the items of a log, with consecutive texts of the same stream joined into one item."""
    result = []
    for item in items:
        last = result[-1] if result else {}
        if item.keys() == {"stream", "text"} and last.get("stream") == item["stream"]:
            result[-1] = {**last, "text": last["text"] + item["text"]}
        else:
            result.append(item)
    return result
