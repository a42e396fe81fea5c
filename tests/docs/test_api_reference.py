"""Check the list of modules from which the site generates the API reference."""

import re

from scripts.harness.daemon import ROOT


def module_name(path):
    return re.sub(r"^(adapters|clients)/|(/__init__)?\.py$", "", str(path)).replace("/", ".")


def test_every_adapter_and_integration_is_listed_with_its_source():
    listed = dict(re.findall(r"\[`([\w.]+)`\]\(\.\./(.+?\.py)\)", (ROOT / "docs/api.md").read_text()))
    assert list(listed) == [module_name(path) for path in listed.values()]
    patterns = ("*/__init__.py", "*/integrations/[!_]*.py", "*/integrations/[!_]*/__init__.py")
    public = {module_name(path.relative_to(ROOT)) for pattern in patterns for path in (ROOT / "adapters").glob(pattern)}
    assert "baft_torch.integrations.lightning" in public
    assert public <= set(listed), "add a row to docs/api.md"
