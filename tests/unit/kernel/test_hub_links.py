"""`%lakeshore kernel forward` on a JupyterHub. tests/platforms/hub follows its link."""

from types import SimpleNamespace

import pytest

from lakeshore.kernel.client import relay


@pytest.mark.parametrize("is_installed", [True, False])
def test_a_link_on_a_hub_says_if_the_proxy_is_missing(monkeypatch, is_installed):
    monkeypatch.setenv("JUPYTERHUB_SERVICE_PREFIX", "/user/ada/")
    monkeypatch.setattr(relay, "find_spec", lambda name: is_installed or None)
    (text,) = relay._forward(SimpleNamespace(ports=None), SimpleNamespace(port=7860))
    data = relay._with_link(text)["data"]
    assert 'href="/user/ada/proxy/7860/"' in data["text/html"]
    assert ("jupyter-server-proxy" in data["text/plain"]) != is_installed
