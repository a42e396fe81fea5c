"""Write the `domain` setting from the labels of this pod's node, which the downward API does not provide.

Usage: node_domain.py CREDENTIALS-DIRECTORY OUTPUT-FILE LABEL...

The first of the labels that the node has is used. Without an answer from the API server, the daemon starts with no
domain, because no job on the node can commit a step until it runs.
"""

import http.client
import json
import os
import ssl
import sys
import time
from contextlib import closing
from pathlib import Path

RETRY_DELAYS = (0, 2, 5)


def read_labels(credentials: Path) -> dict[str, str]:
    """Return the node's labels. Raises `OSError`, `HTTPException` or `ValueError`."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    context = ssl.create_default_context(cafile=credentials / "ca.crt")
    headers = {"Authorization": f"Bearer {(credentials / 'token').read_text().strip()}"}
    with closing(http.client.HTTPSConnection(host, port, timeout=5, context=context)) as connection:
        connection.request("GET", f"/api/v1/nodes/{os.environ['NODE_NAME']}", headers=headers)
        response = connection.getresponse()
        if response.status != http.HTTPStatus.OK:
            raise OSError(f"the API server answered {response.status} {response.reason}")
        return dict(json.load(response)["metadata"].get("labels", {}))


def main(credentials: str, output: str, *names: str) -> None:
    """Write the setting, or report why there is none."""
    for delay in RETRY_DELAYS:
        time.sleep(delay)
        try:
            labels = read_labels(Path(credentials))
        except (OSError, http.client.HTTPException, ValueError) as error:
            print(f"cannot read the node's labels: {error}. Check rbac.yaml, and delete this pod.", file=sys.stderr)
            continue
        if domain := next((labels[name] for name in names if labels.get(name)), ""):
            Path(output).write_text(f"domain = {json.dumps(domain)}\n")
        else:
            print(f"the node has no domain. Label it with {names[0]}=RACK, and delete this pod.", file=sys.stderr)
        return


if __name__ == "__main__":
    main(*sys.argv[1:])
