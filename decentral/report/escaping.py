"""Escape users' text, such as names of methods, files and classes, for the formats that would interpret it."""

from __future__ import annotations

import re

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
        "∞": r"$\infty$",
        "≤": r"$\le$",
        "≥": r"$\ge$",
        "²": "$^2$",
        "†": r"$^\dagger$",
        "‡": r"$^\ddagger$",
        "§": r"$^\S$",
    }
    | {letter: f"$\\{name}$" for letter, name in GREEK.items()}
)
NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?")


def for_matplotlib(text: str) -> str:
    """Text that matplotlib draws as it is written, also beside a formula: "$" does not start one."""
    return text.replace("$", r"\$")


def for_latex(text: str) -> str:
    """Text that LaTeX typesets as it is written in a cell of a table, on one line."""
    parts = re.split(r"(?<=-)(?=-)", " ".join(text.split()))  # two hyphens would become a dash
    cell = "{}".join(part.translate(LATEX) for part in parts)
    if cell.startswith(("[", "*")):  # LaTeX would read it as an argument of the preceding \\ or rule
        return "{}" + cell
    return cell


def for_spreadsheet(cell: object) -> object:
    """A CSV cell, with an apostrophe before text that a spreadsheet would evaluate as a formula. Numbers are unchanged."""
    if isinstance(cell, str) and cell.lstrip().startswith(("=", "+", "-", "@")) and not NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell
