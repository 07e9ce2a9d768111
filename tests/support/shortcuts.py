"""Fixtures that leave out slow work where it is not the subject: the search for step sizes, and the pixels of figures."""

import pytest


@pytest.fixture
def no_search(monkeypatch):
    """Give every "auto" of a convex run the value of its formula."""
    from decentral.autotune.candidate import NoValues

    monkeypatch.setattr("decentral.autotune.searches.Searches.first", lambda self: NoValues.NO_TRIALS)


@pytest.fixture
def short_search(monkeypatch):
    """Search with a tenth of the budget, and with trials of a few steps on a network."""
    from decentral.autotune import constants, plan

    monkeypatch.setattr("decentral.autotune.plan.SEARCH_SECONDS", plan.SEARCH_SECONDS / 10)
    monkeypatch.setattr("decentral.autotune.climb.RATE_GRADIENTS", (3, 6))
    monkeypatch.setattr(constants, "RATE_ROUNDS", 2)
    monkeypatch.setattr(plan, "LEAST_ROUNDS", plan.LEAST_ROUNDS / 10)
    monkeypatch.setattr(plan, "LEAST_PASSES", plan.LEAST_PASSES / 10)
    monkeypatch.setattr(plan, "SHORT_RUN", 6)
    monkeypatch.setattr("decentral.autotune.plan.REFINING_ROUNDS", 6)


@pytest.fixture
def blank_figures(monkeypatch):
    """A report builds its figures as usual, but their files show nothing."""
    from matplotlib.figure import Figure

    from decentral.report.drawing import figures

    render = figures.render
    monkeypatch.setattr(figures, "fix_layout", lambda figure: None)
    monkeypatch.setattr(figures, "render", lambda _, format="png": render(Figure((1, 1)), format))
