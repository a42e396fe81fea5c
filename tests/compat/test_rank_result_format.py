"""The result that a trainer leaves for its `baftd run`, which can be of another release."""

import json
import os
from pathlib import Path

from baftd.supervision.rank_file import RankFile, RankIdentity
from baftd.supervision.rank_state import RankResult

GOLDEN = Path(__file__).parent / "golden" / "rank-result-1" / "rank.result"


def test_the_result_is_written_and_read_even_with_further_fields(tmp_path):
    result = RankResult(step=12, required=12, final_step=9, reason="why", fenced="by whom", divergence="where")
    rank = RankFile.create(tmp_path, RankIdentity("gpt", "5e" * 16, 0, 1, os.getpid(), 0))
    try:
        rank.set_result(result)
        (file,) = tmp_path.glob("*.result")
        assert json.loads(file.read_text()) == json.loads(GOLDEN.read_text())
        file.write_text(json.dumps(json.loads(GOLDEN.read_text()) | {"newer": 1}))
        assert rank.read().result == result
    finally:
        rank.close()
