"""TensorBoard's server runs beside the kernel, so it may be on another machine or die with that kernel."""

from lakeshore.base.integrations.facts import Integration

INTEGRATION = Integration(
    # With TENSORBOARD_PROXY_URL, as on JupyterHub, the port is in the path.
    dashboard_frame=r'(?s)(<iframe id="tensorboard-frame-.*?(?:const port = |/proxy/))([1-9]\d*)',
)
