"""Writing to a part that a record lacks adds the part, and reading does not."""

import pytest

from decentral.storage.run_record import RunRecord


@pytest.mark.core
def test_a_write_to_a_missing_part_is_kept():
    record = RunRecord()
    earlier = record.cost
    record.cost.copy().t_g = 1
    assert record.content == {}
    record.cost.t_g = 3
    earlier.t_c = 4
    assert record.content == {"cost": {"t_g": 3, "t_c": 4}}
    assert not RunRecord().cost
