"""The pages of the manual, and a cell that the tests run beside the README's examples."""

from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"
RUN_CELL = """%%lakeshore run
import time

weight = 0.0
for epoch in range(1, 21):
    error = weight - 3.0
    weight -= 0.3 * error
    time.sleep(0.1)
    print(f"epoch {epoch}/20  loss={error**2:.4f}")
"""


def guide_page(name: str) -> str:
    return (DOCS / name).read_text("utf-8")
