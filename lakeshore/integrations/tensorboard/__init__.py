"""TensorBoard."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    # With TENSORBOARD_PROXY_URL, as on JupyterHub, the port is in the path.
    dashboard_frame=r'(?s)(<iframe id="tensorboard-frame-.*?(?:const port = |/proxy/))([1-9]\d*)',
)
