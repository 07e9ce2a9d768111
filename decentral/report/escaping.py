r"""Escape users' text, such as names of methods, files and classes, for the formats that would interpret it.

A label can have a formula between \( and \). Figures and LaTeX typeset it, and the other formats show it as it is written.
"""

import re
import textwrap
from collections.abc import Iterable
from functools import cache
from typing import TYPE_CHECKING

from decentral.errors import ConfigError, need

if TYPE_CHECKING:
    from decentral.report.reading.runs import Run

GREEK = {
    "α": "alpha", "β": "beta", "γ": "gamma", "δ": "delta", "ε": "varepsilon", "ζ": "zeta", "η": "eta", "θ": "theta",
    "ι": "iota", "κ": "kappa", "λ": "lambda", "μ": "mu", "ν": "nu", "ξ": "xi", "π": "pi", "ρ": "rho", "σ": "sigma",
    "τ": "tau", "υ": "upsilon", "φ": "varphi", "χ": "chi", "ψ": "psi", "ω": "omega", "Γ": "Gamma", "Δ": "Delta",
    "Θ": "Theta", "Λ": "Lambda", "Ξ": "Xi", "Π": "Pi", "Σ": "Sigma", "Φ": "Phi", "Ψ": "Psi", "Ω": "Omega",
}  # fmt: skip
LATEX = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "`": r"\textasciigrave{}"}
    | {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}", '"': r"\texttt{\char34}"}
    | {
        "–": "--",
        "“": "``",
        "”": "''",
        "∞": r"$\infty$",
        "≤": r"$\le$",
        "≥": r"$\ge$",
        "×": r"$\times$",
        "†": r"$^\dagger$",
        "‡": r"$^\ddagger$",
        "§": r"$^\S$",
    }
    | {letter: f"$\\{name}$" for letter, name in GREEK.items()}
)
NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?")
DIGITS, SUPERSCRIPTS = "-0123456789", "⁻⁰¹²³⁴⁵⁶⁷⁸⁹"
FORMULA = re.compile(r"\\\((.*?)\\\)")
LATEX_IN_FORMULA = str.maketrans({letter: f"\\{name} " for letter, name in GREEK.items()})
LABEL_KEYS = ("algorithm.label", "graph.label")


def check_labels(runs: Iterable[Run]) -> None:
    """Raise ConfigError if a label of these runs has a formula that cannot be typeset."""
    for run in runs:
        for key in LABEL_KEYS:
            label = str(run.settings.get(key, ""))
            faults = [_fault(formula) for formula in FORMULA.findall(label)]
            if re.search(r"\\[()]", FORMULA.sub("", label)):
                faults.append(r"\( and \) do not come in pairs")
            for fault in filter(None, faults):
                raise ConfigError(
                    f"{key} = '{label}' cannot be typeset: {fault}. Write mathematics as in 'top-\\(k^2\\)', "
                    "and repeat the command that made the runs; it only renames them"
                )


@cache
def _fault(formula: str) -> str:
    """Return why a figure or LaTeX cannot typeset a formula, or "" if both can."""
    if special := re.search(r"(?<!\\)[%#&$]", formula):
        return f"{special[0]} needs a backslash in a formula"
    if not formula.strip():
        return "the formula is empty"
    if not formula.translate(LATEX_IN_FORMULA).isascii():
        return "a formula needs LaTeX's commands for its symbols"
    parser = need("matplotlib.mathtext", "mathematics in a label").MathTextParser("path")
    try:
        parser.parse(f"${formula}$")
    except ValueError as error:
        if command := re.search(r"Unknown symbol: (\\\w+)", str(error)):
            return f"Matplotlib does not know {command[1]}"
        return f"'{formula}' has an unmatched brace, or an argument too few or too many"
    return ""


def _pieces(text: str) -> list[str]:
    """Split text so that the pieces of odd index are its formulas. What cannot be typeset stays text."""
    pieces = FORMULA.split(text)
    if any(map(_fault, pieces[1::2])):
        return [text]
    return pieces


def words_of(text: str) -> list[str]:
    """Split text at its spaces, except those in a formula."""
    return re.findall(r"(?:\\\(.*?\\\)|\S)+", text)


def as_typeset(text: str) -> str:
    """Return text that is about as wide as this one when typeset: each command in a formula counts as a letter."""

    def letters(formula: re.Match[str]) -> str:
        return re.sub(r"[{}_^ \\]", "", re.sub(r"\\[A-Za-z]+", "x", formula[1]))

    return FORMULA.sub(letters, text)


def wrapped(text: str, letters: int, break_long_words: bool = True, break_on_hyphens: bool = True) -> str:
    """Break text into lines of about so many letters, but never inside a formula."""
    if not FORMULA.search(text):
        return textwrap.fill(text, letters, break_long_words=break_long_words, break_on_hyphens=break_on_hyphens)
    first, *others = words_of(text)
    lines = [first]
    for word in others:
        if len(as_typeset(f"{lines[-1]} {word}")) > letters:
            lines.append(word)
        else:
            lines[-1] += f" {word}"
    return "\n".join(lines)


def for_matplotlib(text: str) -> str:
    """Text that matplotlib draws as it is written, apart from its formulas. "$" does not start one."""
    pieces = _pieces(text)
    pieces[::2] = map(without_formulas, pieces[::2])
    return "$".join(pieces)


def without_formulas(text: str) -> str:
    """Text that matplotlib draws entirely as it is written, such as a name from a data file."""
    return text.replace("$", r"\$")


def from_matplotlib(text: str) -> str:
    """The inverse of `for_matplotlib`."""
    pieces = re.split(r"(?<!\\)\$", text)
    pieces[::2] = [piece.replace(r"\$", "$") for piece in pieces[::2]]
    pieces[1::2] = [rf"\({formula}\)" for formula in pieces[1::2]]
    return "".join(pieces)


def for_latex(text: str) -> str:
    """Text that LaTeX typesets as it is written, apart from its formulas, on one line in a cell of a table."""
    pieces = _pieces(" ".join(text.split()))
    pieces[::2] = map(_text_for_latex, pieces[::2])
    pieces[1::2] = [formula.translate(LATEX_IN_FORMULA) for formula in pieces[1::2]]
    cell = "$".join(pieces)
    if cell.startswith(("[", "*")):  # LaTeX would read it as an argument of the preceding \\ or rule
        return "{}" + cell
    return cell


def _text_for_latex(text: str) -> str:
    parts = re.split(r"(?<=-)(?=-)", text)  # two hyphens would become a dash
    escaped = "{}".join(part.translate(LATEX) for part in parts)
    return re.sub(f"[{SUPERSCRIPTS}]+", _as_exponent, escaped)


def _as_exponent(superscripts: re.Match[str]) -> str:
    return "$^{" + superscripts[0].translate(str.maketrans(SUPERSCRIPTS, DIGITS)) + "}$"


def for_spreadsheet(cell: object) -> object:
    """A CSV cell, with an apostrophe before text that a spreadsheet would evaluate as a formula. Numbers are unchanged."""
    if isinstance(cell, str) and cell.lstrip().startswith(("=", "+", "-", "@")) and not NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell
