"""Notices of the browser: a script that a view runs in the page, since ipywidgets has none."""

from __future__ import annotations

import json
import time
from typing import Final

FRESH_SECONDS: Final = 300
"""How old a notice may be, by the clocks of both machines. A page that is loaded again shows none twice."""
_SCRIPT: Final = """(async ({text, id, refused, sent}) => {
  if (Math.abs(Date.now() / 1000 - sent) > FRESH) return;
  let may = window.Notification?.permission ?? 'denied';
  if (may === 'default') may = await Notification.requestPermission();
  if (may !== 'granted') element.append(refused);
  else if (text) new Notification('lakeshore', {body: text, tag: id}).onclick = () => window.focus();
})""".replace("FRESH", str(FRESH_SECONDS))


def script(text: str, *, id: str, refused: str) -> str:
    """Return the script that shows a notice, or without a text only asks the user to allow notices.

    Parameters
    ----------
    id : str
        Pages that show a notice with the same id replace it.
    refused : str
        What stands in the view where the page may show no notice.
    """
    given = json.dumps({"text": text, "id": id, "refused": refused, "sent": time.time()})
    return f"{_SCRIPT}({given})"
