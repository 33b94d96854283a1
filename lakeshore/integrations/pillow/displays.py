"""Scale down the images that are too large for a job's log."""

import base64
import io

from lakeshore.worker.display import IMAGE_SCALERS


def _smaller(mime: str, data: str, room: int) -> tuple[str, str]:
    try:
        from PIL import Image
    except ImportError:
        return mime, data
    image = Image.open(io.BytesIO(base64.b64decode(data))).convert("RGB")
    quality = 85
    while True:
        target = io.BytesIO()
        image.save(target, "JPEG", quality=quality)
        smaller = base64.b64encode(target.getvalue()).decode()
        if len(smaller) <= room or min(image.size) < 32:
            return "image/jpeg", smaller
        image = image.resize((max(1, image.width * 2 // 3), max(1, image.height * 2 // 3)))


IMAGE_SCALERS.add("PIL", _smaller)
