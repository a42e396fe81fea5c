"""Jobs whose snapshots take longer than a step to commit."""

from tests.site.registry import scenario
from tests.site.spec import REFERENCE


@scenario(nodes=[1, 2, 4], **REFERENCE, full=True)
def reference(site):
    site.wait_for_commit("memory")
    site.sleep(120)
