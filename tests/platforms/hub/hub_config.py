"""A JupyterHub on loopback whose servers stand in for containers. `real_hub.py` sets the variables."""

import os
import secrets
import shlex
import sys
from pathlib import Path

from jupyterhub.spawner import SimpleLocalProcessSpawner

c = get_config()  # noqa: F821
ROOT = Path(os.environ["HUB_ROOT"])
PUBLIC, PROXY_API, HUB_API = (f"http://127.0.0.1:{port}" for port in os.environ["HUB_PORTS"].split())


class Container(SimpleLocalProcessSpawner):
    """Each start has a new host name and temporary directory and, on request, its own mount of the home."""

    def get_env(self):
        scratch = ROOT / secrets.token_hex(2)
        scratch.mkdir()
        return super().get_env() | {"TMPDIR": str(scratch), "JUPYTER_RUNTIME_DIR": str(scratch)}

    async def start(self):
        steps = [f"hostname jupyter-{secrets.token_hex(4)}"] if os.environ["HUB_UNSHARE"] else []
        if os.environ["HUB_SFTP"]:
            options = f"ssh_command={os.environ['HUB_SFTP']},idmap=user"
            steps.append(f'cd / && sshfs -o {options} files:{ROOT}/export "$HOME" && cd "$HOME"')
        script = " && ".join([*steps, '"$@"; exit'])
        server = [sys.executable, "-m", "jupyterhub.singleuser"]
        self.cmd = [*shlex.split(os.environ["HUB_UNSHARE"]), "sh", "-c", script, "sh", *server]
        return await super().start()

    async def stop(self, now=False):
        await self._signal(9)
        await self.wait_for_death(60)


c.JupyterHub.log_level = "WARN"
c.JupyterHub.bind_url = PUBLIC
c.JupyterHub.hub_bind_url = HUB_API
c.ConfigurableHTTPProxy.api_url = PROXY_API
c.ConfigurableHTTPProxy.command = [str(Path(sys.executable).with_name("configurable-http-proxy"))]
c.JupyterHub.authenticator_class = "dummy"
c.Authenticator.allowed_users = {"ada"}
c.DummyAuthenticator.password = os.environ["HUB_TOKEN"]
c.JupyterHub.allow_named_servers = True
c.JupyterHub.last_activity_interval = 2
c.JupyterHub.services = [{"name": "test", "api_token": os.environ["HUB_TOKEN"]}]
scopes = ["admin:users", "admin:servers", "access:servers"]
c.JupyterHub.load_roles = [{"name": "test", "scopes": scopes, "services": ["test"]}]
if seconds := os.environ["HUB_CULL"]:
    culler = [sys.executable, "-m", "jupyterhub_idle_culler", f"--timeout={seconds}", "--cull-every=2"]
    c.JupyterHub.services.append({"name": "culler", "command": culler})
    c.JupyterHub.load_roles[0]["services"].append("culler")

c.JupyterHub.spawner_class = Container
c.Container.home_dir_template = str(ROOT / "ada")
c.Spawner.http_timeout = c.Spawner.start_timeout = 240
c.Spawner.args = [
    "--allow-root",
    "--LabApp.expose_app_in_browser=True",
    "--LabApp.extension_manager=readonly",
    "--LabApp.news_url=None",
    "--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate",
    "--LanguageServerManager.autodetect=False",
]
c.Spawner.environment = {
    "PATH": os.environ["PATH"],
    "JUPYTER_PATH": str(ROOT / "shared"),
    "JUPYTERHUB_ACTIVITY_INTERVAL": "2",
    "LAKESHORE_HOME": str(ROOT / "ada" / ".lakeshore"),  # the default, by which the tests find processes
}
exec(os.environ["HUB_CONFIG"])
