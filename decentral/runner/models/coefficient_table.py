"""The coefficients of a linear model as a CSV table.

"kind","name","class yes vs no"
"intercept","",-3.1
"feature","age",0.05
"feature","ward=east",0.4
"""

import csv
import io
import re
from pathlib import Path

import numpy as np

from decentral.errors import ConfigError
from decentral.runner.models.linear_model import Coefficients
from decentral.storage.folder import write_text

BYTE_ORDER_MARK = "\ufeff"
MONTH = "jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(t|tember)?|oct(ober)?|nov(ember)?|dec(ember)?"
CONVERTED = re.compile(rf"\W.*|\d.*|true|false|({MONTH})\W*\d[\W\d]*", re.IGNORECASE | re.DOTALL)
"""Text that a spreadsheet may read as something else, such as =A1, 007, (5), 1/2, TRUE or MARCH1."""


def write(model: Coefficients, path: Path) -> None:
    """Write the table atomically. Raises ConfigError."""
    if path.suffix.lower() != ".csv":
        raise ConfigError(
            f'a linear model is exported as a CSV table, and not as "{path}": give a name that ends in .csv'
        )
    text = _table(model)
    if not text.isascii():  # Excel reads UTF-8 only with this mark.
        text = BYTE_ORDER_MARK + text
    try:
        write_text(path, text)
    except OSError as error:
        raise ConfigError(f'cannot write "{path}": {error.strerror}') from None


def _table(model: Coefficients) -> str:
    """The column "kind" tells the intercept from a feature of any name."""
    kind = "feature"
    if model.unit_rows:
        kind = "feature of a row with norm 1"
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n", quoting=csv.QUOTE_NONNUMERIC)
    writer.writerow(["kind", "name", *_score_headings(model)])
    writer.writerow(["intercept", "", *np.atleast_1d(model.intercept).tolist()])
    for name, values in zip(model.names, np.atleast_2d(model.coef).T.tolist(), strict=True):
        writer.writerow([kind, name_for_spreadsheet(name), *values])
    return text.getvalue()


def _score_headings(model: Coefficients) -> list[str]:
    """The word "class" keeps any label from being read as a formula, a number or a date."""
    if not model.classes:
        return ["coefficient"]
    if len(model.classes) == 2:
        negative, positive = model.classes
        return [f"class {positive} vs {negative}"]
    return [f"class {label}" for label in model.classes]


def name_for_spreadsheet(name: str) -> str:
    """A CSV cell that stays text. A name that may be read as a formula, a number or a date gets an apostrophe before it.

    So does one that begins with an apostrophe. Removing one leading apostrophe therefore restores every name.
    """
    if CONVERTED.fullmatch(name):
        return f"'{name}"
    return name
