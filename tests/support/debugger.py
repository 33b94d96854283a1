"""Type commands at the prompt of a kernel's debugger."""


def debug(kernel, *commands, cell="%debug"):
    """Run a cell, and type the commands at the debugger's prompt. Return the text and the answer to each."""
    typed = [*commands, "q"]
    texts = [""]

    def answer(_):
        if not typed:
            kernel.client.input("q")
            return
        # The marker travels with the output, which may arrive after the next prompt.
        kernel.client.input(f"p '<next>';;{typed.pop(0)}")

    def note(message):
        texts[0] += message["content"].get("text", "")

    kernel.client.execute_interactive(
        cell, timeout=120, allow_stdin=True, stop_on_error=False, stdin_hook=answer, output_hook=note
    )
    return [part.strip() for part in texts[0].split("'<next>'")]
