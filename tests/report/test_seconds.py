"""Seconds on a network are a cost like the others. The oracle is their closed form for NIDS on a switch."""

import io
import re
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.report import draw, heat_map, read_runs, report, table
from tests.commands import Command

pd = pytest.importorskip("pandas", reason="pandas is not installed")

NETWORK, T_G = "8kbit,2ms", 1e-3
OPTIONS = ("--network", NETWORK, "--t-g", T_G)
KEYS = {"problem": "quadratic", "target": {"gap": 1e-6}, "rounds": 400}
DEGREES = {"star:6": 5, "ring:6": 2, "complete:6": 5}
STEPS = {"short": 0.1, "long": 0.5}


def stored(folder: Path, label: str, graph: str, **keys: object) -> Path:
    algorithm = {"name": "nids", "step_size": STEPS[label], "label": label}
    return decentral.run(decentral.configure(**KEYS, algorithm=algorithm, graph=graph, out=str(folder), **keys)).folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("seconds")


@pytest.fixture(scope="module")
def traces(folder: Path):
    """The traces of two step sizes on three graphs, with the seconds of the agent that has the most neighbors."""
    parts = []
    for graph, degree in DEGREES.items():
        for label in STEPS:
            run = stored(folder, label, graph)
            trace = pd.read_csv(run / "trace.csv")
            per_arc = trace["wire_bytes"] / (2 * read_runs(run)[0].run_record.graph.edges)
            expected = trace["gradients"] * T_G + trace["vectors"] * 2e-3 + degree * per_arc / 1000
            parts.append(trace.assign(label=label, graph=graph.partition(":")[0], folder=str(run), expected=expected))
    return pd.concat(parts, ignore_index=True)


@pytest.fixture(scope="module")
def ends(traces):
    """The last row of each run, the fastest first."""
    return traces.groupby("folder").last().sort_values("expected")


def test_the_table_begins_with_the_fastest_method_and_graph(folder, ends, command: Command):
    out = command("compare", folder, *OPTIONS).out
    in_order = pd.concat(part for _, part in ends.groupby("graph", sort=False))
    lines = [line.split() for line in out.splitlines() if re.match(r" (short|long) +\d", line)]
    assert [line[0] for line in lines] == list(in_order["label"])
    np.testing.assert_allclose([float(line[-3]) for line in lines], in_order["expected"], rtol=1e-3)
    ratios = in_order["expected"] / in_order.groupby("graph")["expected"].transform("min")
    np.testing.assert_allclose([float(line[-2]) for line in lines], ratios, rtol=1e-2)
    text, first = " ".join(out.split()), ends.iloc[0]
    assert f"Fastest of all: {first.label} on {first.graph}" in text
    assert "long needs the least time" in text
    assert f"Modelled seconds on {NETWORK}, where a sample's gradient takes 0.001 s." in text


@pytest.mark.parametrize(
    ("options", "name", "heading", "column"),
    [
        (OPTIONS, "seconds", "modelled seconds", "expected"),
        (OPTIONS, "measured", "measured seconds", "seconds"),
        ((), "seconds", "measured seconds", "seconds"),
        ((), "modelled", "time in arbitrary units", "modelled_seconds"),
    ],
)
def test_each_heading_says_which_time_it_has(folder, ends, command: Command, options, name, heading, column):
    out = command("compare", folder, *options, "--columns", name, "--sort", name).out
    assert heading in " ".join(out.replace("method", "").split("─")[0].split())
    shown = [float(value) for value in re.findall(r"^ (?:short|long) +([\d.e-]+) *$", out, re.MULTILINE)]
    np.testing.assert_allclose(sorted(shown), sorted(ends[column]), rtol=1e-3)
    assert all(fast <= slow for fast, slow in np.reshape(shown, (3, 2)))


def test_a_budget_of_seconds_ends_each_run_where_its_time_is_up(folder, traces, ends, command: Command):
    limit = round(0.8 * ends["expected"].min(), 2)
    expected = traces[traces["expected"] <= limit].groupby("folder").last()
    frame = decentral.results(folder, at=f"seconds={limit}", network=NETWORK, t_g=T_G).set_index("folder").sort_index()
    assert list(frame["rounds"]) == list(expected["round"]) and frame["rounds"].nunique() > 1
    np.testing.assert_allclose(frame[["gap", "modelled", "measured"]], expected[["gap", "expected", "seconds"]])
    assert "seconds" not in frame
    out = command("compare", folder, *OPTIONS, "--at", f"seconds={limit}").out
    assert out.startswith(f"after {limit:g} modelled seconds") and re.search(r"method .* seconds", out)
    assert command("compare", folder, *OPTIONS, "--at", "measured=30").out.startswith("after 30 measured seconds")


def test_csv_keeps_its_columns_and_says_what_they_are(folder, ends, command: Command):
    result = command("compare", folder, *OPTIONS, "--csv")
    frame = pd.read_csv(io.StringIO(result.out)).set_index("folder").loc[ends.index]
    np.testing.assert_allclose(frame[["modelled", "seconds"]], ends[["expected", "seconds"]])
    assert set(frame["network"]) == {NETWORK} and '"seconds" are measured' in result.err


def test_latex_marks_the_fastest_of_each_graph(folder, ends, command: Command):
    block = command("compare", folder, *OPTIONS, "--latex").out.partition("modelled seconds")[2]
    bold = [float(value) for value in re.findall(r"textbf\{([\d.]+)\}", block)]
    np.testing.assert_allclose(sorted(bold), sorted(ends.groupby("graph")["expected"].min()), rtol=1e-3)


def test_figures_show_the_seconds_on_the_network(folder, traces, ends, tmp_path):
    figures = pytest.importorskip("matplotlib.figure", reason="matplotlib is not installed")
    cells = heat_map(folder, network=NETWORK, t_g=T_G).axes[0].texts
    np.testing.assert_allclose(sorted(float(cell.get_text()) for cell in cells), ends["expected"], rtol=1e-3)

    axes = figures.Figure().add_subplot()
    draw("seconds", ends.index[0], axes, network=NETWORK, t_g=T_G)
    assert axes.get_xlabel() == f"modelled seconds (on {NETWORK})"
    np.testing.assert_allclose(axes.lines[0].get_xdata(), traces[traces["folder"] == ends.index[0]]["expected"])

    axes = figures.Figure().add_subplot()  # These times are far below 1.
    draw("gap", folder, axes, cost="measured")
    points = [line.get_ydata()[0] for line in axes.lines if len(line.get_ydata()) == 1]
    np.testing.assert_allclose(sorted(points), sorted(ends["seconds"]))

    page = report(folder, tmp_path, figure="gap:seconds", network=NETWORK, t_g=T_G).read_text(encoding="utf-8")
    assert "Optimality gap against modelled seconds." in page and "modelled<br>seconds" in page
    assert "Fastest of all" in page and "arbitrary units" not in page


def test_a_configured_network_has_seconds_too(tmp_path, command: Command):
    time = {"bandwidth": 1000, "t_g": T_G}
    runs = [stored(tmp_path, label, "ring:6", time=time) for label in STEPS]
    trace = pd.read_csv(runs[0] / "trace.csv")
    frame = decentral.results(runs[0], at="seconds=1")
    assert frame["rounds"][0] == trace[trace["modelled_seconds"] <= 1]["round"].max() > 0
    assert "long needs the least time" in " ".join(command("compare", *runs).out.split())
    assert re.search(r"modelled time [\d.]+ s, measured", command("run", runs[0] / "config.toml", "--force").out)


@pytest.mark.parametrize("time", [{}, {"bandwidth": 2000}])
def test_times_of_other_units_or_networks_are_not_ranked(tmp_path, command: Command, time):
    runs = [
        stored(tmp_path, "short", "ring:6", time={"bandwidth": 1000}),
        stored(tmp_path, "long", "ring:6", time=time),
    ]
    text = " ".join(command("compare", *runs).out.split())
    assert "the modelled times are not comparable" in text and "least time" not in text
    assert not any(row.wins("modelled") for row in table(runs))
    text = " ".join(command("compare", *runs, *OPTIONS).out.split())  # as the note advises
    assert "not comparable" not in text and "least time" in text
