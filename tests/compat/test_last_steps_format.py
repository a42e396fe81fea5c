"""The file that a daemon leaves for a `baftd run`, which can be of another release."""

from pathlib import Path

from baftd.settings import load_settings
from baftd.supervision.last_steps import LastStep, read_last_step, write_last_steps

GOLDEN = Path(__file__).parent / "golden" / "last-steps-1" / "last-steps.json"


def test_version_1_is_written_and_read_and_no_other(tmp_path):
    settings, file = load_settings({"run_dir": str(tmp_path)}, {}, files=[]), tmp_path / "last-steps.json"
    last = LastStep(2, 40, "/checkpoints/gpt/step-40.e2")
    write_last_steps(settings, {"gpt": last})
    assert file.read_text() == GOLDEN.read_text()
    assert read_last_step(settings, "gpt", 2) == last
    file.write_text(GOLDEN.read_text().replace('"version":1', '"version":2'))
    assert read_last_step(settings, "gpt", 2) is None
