"""Users' text stays text in figures, LaTeX, CSV, the terminal, the page and printed commands."""

import csv
import io
import json
import shlex
from html import unescape
from pathlib import Path

import pytest
from matplotlib.cbook import is_math_text
from matplotlib.text import Text

from decentral.cli.tables import _print_table
from decentral.experiment import shell
from decentral.report import groups, read_runs, show, table
from decentral.report.drawing import cost_plots, plots
from decentral.report.drawing.figures import looks_of, render
from decentral.report.escaping import for_latex
from decentral.report.html import page_of
from decentral.report.reading.modelled_time import timed
from decentral.report.tables.comparison import compared, of_rows
from decentral.report.tables.latex import latex_table
from decentral.report.tables.tidy import by_run, to_csv

TO = {"grad_norm_sq": 1e-3}
NAME = "_a$10_$20"


@pytest.fixture
def named(write_run, tmp_path: Path):
    """`named(text)`: runs of two methods on three graphs, in which the text names a method, the graphs and the weights."""

    def runs(text: str):
        for k in range(3):
            for method, label in (("LEAD", text), ("NIDS", "NIDS")):
                graph = {"agents": 8, "edges": 8, "gap": 0.1 * 2**k, "weights": text, "name": text}
                edit = {"label": label, "graph": graph}
                config = write_run(tmp_path / f"{method}{k}", method, target=1e-3, edit=edit) / "config.toml"
                config.write_text(f"{config.read_text()}[graph]\ntopology = {json.dumps(f'{text}{k}.csv')}\n")
        return read_runs(tmp_path)

    return runs


@pytest.mark.parametrize("kind", ["convergence", "figure", "along_gap"])
def test_figures_draw_names_as_they_are_written(named, kind: str) -> None:
    runs = named(NAME)
    if kind == "convergence":
        figure = plots.convergence(groups(runs), to=TO)
    else:
        figure = getattr(cost_plots, kind)(table(runs, TO), looks_of(groups(runs)), TO)
    render(figure, "svg")
    lines = {line for text in figure.findobj(Text) for line in text.get_text().splitlines()}
    plain = " ".join(line.replace(r"\$", "$") for line in lines if not is_math_text(line))
    assert f"{NAME}0.csv" in plain
    assert NAME in [text.get_text().replace(r"\$", "$") for text in figure.legends[0].get_texts()]


@pytest.mark.parametrize(("text", "cell"), [
    ("a_b & 5% #1 {$}", r"a\_b \& 5\% \#1 \{\$\}"),
    ("C:\\g~1^2", r"C:\textbackslash{}g\textasciitilde{}1\textasciicircum{}2"),
    ("<a|b>", r"\textless{}a\textbar{}b\textgreater{}"),
    ("[1] a", "{}[1] a"), ("*a", "{}*a"), ("a--b\n\nc", "a-{}-b c"), ("α=1–2", r"$\alpha$=1--2"),
])  # fmt: skip
def test_a_cell_of_latex(text: str, cell: str) -> None:
    assert for_latex(text) == cell


@pytest.mark.core
def test_latex_escapes_headings_and_keeps_comments_on_their_lines(write_run, tmp_path: Path) -> None:
    for k in (1, 2):
        for method in ("LEAD", "NIDS"):
            config = write_run(tmp_path / f"{method}{k}", method, rounds=3, edit={"label": f"{method}\n^"})
            config /= "config.toml"
            config.write_text(f"{config.read_text()}[data]\nmin_rows = {k}\n")
    comments, _, body = latex_table(of_rows(table(read_runs(tmp_path), TO), TO)).partition("\\noindent")
    assert all(line.startswith("% ") for line in comments.splitlines())
    assert r"min\_rows &" in body and r"NIDS \textasciicircum{}" in body
    assert r"1 & \textgreater{} 3 & \textgreater{} 3" in body and "the cost so far" in body and "A dash" not in body


def test_csv_has_no_formulas_and_keeps_numbers(named) -> None:
    formulas, others = ["=1+1", "+a", "-a", "@a", "\t=1", "-1+1"], [-1, -1e-9, "-1", "+2.5e3", "a=b"]
    cells = [row[0] for row in csv.reader(io.StringIO(to_csv({"=a": formulas + others})))]
    assert cells == [f"'{text}" for text in ("=a", *formulas)] + [str(value) for value in others]
    assert "=a" in by_run(compared(named("=a")))["method"]  # as in JSON and pandas


def test_the_terminal_shows_markup_as_text(named, capsys: pytest.CaptureFixture[str]) -> None:
    text = "[/b]:smile:[red]"
    show(table(named(text), TO), TO)
    assert f"{text}0.csv" in capsys.readouterr().out
    _print_table([text], [text], [[text, text]])
    assert capsys.readouterr().out.count(text) == 4


def test_the_page_shows_tags_as_text(named) -> None:
    text = '</script><i id="mine">&amp;'
    html = page_of(compared(named(text), TO), [])
    assert "<i id" not in html and text in unescape(html)
    assert text in json.loads(html.partition('id="data">')[2].partition("</script>")[0])["looks"]


def test_a_path_is_not_an_option() -> None:
    assert shell.command("report", Path("-a b"), "--out", "$x") == "decentral report './-a b' --out '$x'"


@pytest.mark.parametrize("out", ["it's $HOME; [a]", "-runs"])
def test_printed_commands_can_be_pasted(command, config: Path, out: str) -> None:
    for _ in ("runs", "was run already"):
        printed = command("run", config, "--set", f"out={json.dumps(out)}").out.partition("\nnext ")[2]
        assert shlex.split(printed)[1] == "report"
        for line in printed.splitlines():
            _, _, folder = shlex.split(line)
            assert command("compare", folder).status == 0
    advice = command("compare", f"./{out}/missing").err.partition("See: decentral")[2]
    assert command(*shlex.split(advice)).status == 0


def test_advice_in_errors_can_be_pasted(command, config: Path) -> None:
    name = config.rename("it's mine.toml").name
    assert shlex.split(command(name).err.partition("use: ")[2]) == ["decentral", "run", name]
    assert shell.command("run", name) in command("study", name).err
    assert "--set 'name=$a'" in command("run", name, "--name", "$a").err


def test_our_own_formulas_stay_formulas(named) -> None:
    runs = [timed(run, t_g=0.1, t_c=1) for run in named("LEAD")]
    figure = plots.convergence(groups(runs), "modelled", to=TO)
    texts = [text.get_text() for text in figure.findobj(Text)]
    assert "time in arbitrary units ($t_g$ = 0.1, $t_c$ = 1)" in texts
    assert not [text for text in texts if r"\$" in text]
