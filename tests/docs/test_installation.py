"""Install baftd into a new environment as docs/install.md describes, and run the README's example there."""

import os
import re
import shlex
import subprocess
from pathlib import Path
from urllib.parse import quote

import pytest

from scripts.harness.daemon import ROOT
from tests.docs import test_snippets
from tests.docs.test_snippets import resumed_step, snippet

shell = test_snippets.shell


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="not a git checkout")
def test_the_manual_archive_has_the_pages_and_scripts_that_it_links_to(tmp_path):
    subprocess.run([ROOT / "scripts/build_manual.sh", "new folder"], cwd=tmp_path, check=True, timeout=60)
    (archive,) = tmp_path.glob("new folder/baftd-[0-9]*-manual.tar.gz")
    subprocess.run(["tar", "xf", archive], cwd=tmp_path, check=True, timeout=60)
    top = tmp_path / archive.name.removesuffix(".tar.gz")
    link = re.compile(r"\]\(((?:\.\./scripts/(?:deploy|examples)|\w)[\w./-]*)[#)]")
    targets = {page.parent / path for page in top.glob("docs/*.md") for path in link.findall(page.read_text())}
    assert top / "docs/install.md" in targets
    assert [target for target in targets if not target.exists()] == []
    assert os.access(top / "scripts/deploy/health/nvidia.sh", os.X_OK)


@pytest.mark.full
@pytest.mark.timeout(1800)
def test_an_installation_from_a_git_url_trains_and_resumes(shell, tmp_path):
    """pip clones the repository, so this installs the last commit."""
    del shell.env["PYTHONPATH"]
    shell.run(f"python -m venv {tmp_path}")
    shell.env["PATH"] = f"{tmp_path}/bin{os.pathsep}{os.defpath}"
    pip = shlex.split(snippet("docs/install.md", "git").replace("/path/to/baftd", quote(str(ROOT))))
    options = ["--no-compile", "--constraint", ROOT / "scripts/constraints.txt"]
    subprocess.run([*pip, *options], env=shell.env, check=True, timeout=1200)
    found = shell.run("python -c 'import baftd._digest as a, baft_client._engine as b; print(a.__file__, b.__file__)'")
    assert [Path(path).is_relative_to(tmp_path) for path in found.split()] == [True, True]

    (shell.cwd / "train.py").write_text(snippet("README.md", "torch"))
    steps = re.findall(r"^step (\d+) loss", shell.run(snippet("README.md", "start") + "python train.py"), re.M)
    output = shell.run(snippet("README.md", "restore") + "baftd stop")
    assert resumed_step(output) == int(steps[-1]) == len(steps)
