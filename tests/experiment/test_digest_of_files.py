"""The name of a run folder depends on the content of the files that the run reads."""

import pytest

import decentral

pytestmark = pytest.mark.core


def test_an_edited_test_file_gives_another_run(tmp_path):
    train, test = tmp_path / "train.csv", tmp_path / "test.csv"
    train.write_text("a,label\n1,0\n2,1\n")
    digests = set()
    for row in ("3,1", "4,1"):
        test.write_text(f"a,label\n{row}\n")
        data = {"name": "file", "path": str(train), "test": str(test)}
        digests.add(decentral.parse({"graph": "ring:3", "algorithm": "nids", "rounds": 1, "data": data}).digest)
    assert len(digests) == 2
