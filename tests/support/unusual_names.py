"""Names of files that `str.isprintable` rejects."""

SCREENSHOT = "Screenshot 2026-05-12 at 4.42.48\u202fPM.png"
UNUSUAL = (
    SCREENSHOT,
    "no\u00a0break.txt",
    "実験\u3000結果.csv",
    "\U0001f469\u200d\U0001f52c.txt",  # an emoji with a joiner
    "Mess\u00adwerte.csv",
    "\u200eleft\u200f.txt",
    "\uf8ff\uf022.txt",  # private use: Apple's logo, and a colon on a Windows share
    "\U0003fff0.txt",  # not assigned yet
)
