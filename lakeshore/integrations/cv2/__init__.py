"""OpenCV points Qt at its own folders when it is imported. Those paths must not reach another machine."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    resumable_calls=r"cv2\.imwrite",
    default_paths={"QT_QPA_PLATFORM_PLUGIN_PATH": "*/cv2/qt/plugins", "QT_QPA_FONTDIR": "*/cv2/qt/fonts"},
)
