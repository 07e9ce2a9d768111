"""`single_threaded` searches for the BLAS libraries only when one may have been loaded."""

import sys

import pytest
import threadpoolctl

from decentral import host

pytestmark = pytest.mark.core


def test_the_search_is_repeated_only_after_an_import(monkeypatch):
    searches = []
    found = threadpoolctl.ThreadpoolController()
    monkeypatch.setattr(found, "select", lambda user_api: searches.append(user_api) or found)
    monkeypatch.setattr(threadpoolctl, "ThreadpoolController", lambda: found)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    host._blas_libraries.cache_clear()

    for expected, new_module in (1, "first"), (1, "first"), (2, "second"):
        monkeypatch.setitem(sys.modules, f"{new_module}_new_module", sys)
        with host.single_threaded():
            assert len(searches) == expected
    host._blas_libraries.cache_clear()
