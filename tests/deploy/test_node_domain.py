"""Run the DaemonSet's `domain` init container against an imitation of the Kubernetes API server."""

import json
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from baftd.settings import load_settings
from scripts.deploy.kubernetes import node_domain
from tests.deploy.test_deployment_files import find_tool, load_pod, locate

POD = load_pod("daemonset.yaml", "DaemonSet")
[CONTAINER] = [one for one in POD["initContainers"] if one["name"] == "domain"]
ZONE = {"topology.kubernetes.io/zone": "zone-a"}


class ApiHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        labels = self.server.answers.pop(0)
        is_valid = (self.path, self.headers["Authorization"]) == ("/api/v1/nodes/gpu-1", "Bearer dummy")
        self.send_response(200 if is_valid and labels is not None else 403)
        self.end_headers()
        self.wfile.write(json.dumps({"metadata": {"labels": labels}}).encode())


@pytest.fixture
def api(tmp_path, monkeypatch):
    options = "req -x509 -newkey ed25519 -nodes -keyout key -out ca.crt -subj /CN=api -addext"
    command = [find_tool("openssl"), *options.split(), "subjectAltName=IP:127.0.0.1"]
    subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, timeout=60)
    (tmp_path / "token").write_text("dummy")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "ca.crt", tmp_path / "key")
    with HTTPServer(("127.0.0.1", 0), ApiHandler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(server.server_port))
        monkeypatch.setenv(CONTAINER["env"][0]["name"], "gpu-1")
        monkeypatch.setattr(node_domain, "RETRY_DELAYS", (0, 0))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("answers", "domain", "message"),
    [
        ([ZONE | {"baftd/domain": "rack7"}], "rack7", ""),
        ([None, ZONE], "zone-a", "403 Forbidden"),
        ([{}], "", "Label it with baftd/domain=RACK"),
        ([None, None], "", "Check rbac.yaml"),
    ],
)
def test_the_first_topology_label_becomes_the_domain(api, tmp_path, capsys, answers, domain, message):
    api.answers = list(answers)
    node_domain.main(str(tmp_path), str(tmp_path / "baftd.toml"), *CONTAINER["args"])
    assert load_settings(environ={}, files=[tmp_path / "baftd.toml"]).domain == domain
    assert message in capsys.readouterr().err


def test_the_daemon_reads_the_file_but_not_the_token():
    init, [daemon] = POD | {"containers": [CONTAINER]}, POD["containers"]
    credentials, output = map(Path, CONTAINER["command"][2:])
    assert locate(init, output) == locate(POD, Path(daemon["workingDir"], "baftd.toml"))
    assert locate(init, credentials)[0]["name"] not in [mount["name"] for mount in daemon["volumeMounts"]]
