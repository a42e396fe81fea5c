"""What retention stores: two fields of a checkpoint's manifest, and two kinds of tags."""

from pathlib import Path

from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.ids import CheckpointId
from baftd.storage.base.manifests import CheckpointManifest, decode_tag, encode_tag
from baftd.storage.base.retention import requested_tag, shed_tag
from baftd.storage.base.tags import tag_file_name

GOLDEN = Path(__file__).parent / "golden" / "retention-1"
TIME = 1.8e9


def test_the_manifest():
    data = (GOLDEN / "MANIFEST").read_bytes()
    manifest = CheckpointManifest.decode(data, "MANIFEST")
    assert (manifest.written_at, manifest.framework_limit) == (TIME, FrameworkLimit(10, is_default=True))
    assert manifest.encode() == data


def test_the_tags():
    newest = CheckpointId(2, 40)
    for tag in (requested_tag(newest, TIME), shed_tag(CheckpointId(1, 10), newest, TIME)):
        data = (GOLDEN / tag_file_name(tag.kind, tag.name)).read_bytes()
        assert (decode_tag(data, tag.name), encode_tag(tag)) == (tag, data)
