"""The figure of training.csv."""

from collections.abc import Sequence

from decentral.report.drawing.figures import PAGE, Picture, blank, looks_of, styled
from decentral.report.drawing.legends import legend
from decentral.report.reading.groups import Group
from decentral.storage.records import TRAINING, read_rows

LABELS = {"train_loss": "training loss", "train_grad_norm": "gradient norm"}


def pictures(curves: Sequence[Group], width: float | None) -> list[Picture]:
    """Draw the training loss and the gradient norm, if any run has them. `width` is in inches."""
    logged = [(group, list(read_rows(run.folder / TRAINING))) for group in curves for run in group.runs]
    logged = [(group, rows) for group, rows in logged if rows]
    if not logged:
        return []
    caption = "Training loss and gradient norm of each run: the mean over the agents, and the worst as a faint line."
    shown = [(group, rows) for group, rows in logged if group.where == logged[0][0].where]
    if len(shown) < len(logged):
        caption += " Only the first graph and problem are shown."
    looks = looks_of(curves)
    with styled():
        figure = blank(width or PAGE, 2.8)
        for axes, (name, label) in zip(figure.subplots(1, 2), LABELS.items(), strict=True):
            axes.set(xlabel="rounds", ylabel=label)
            for group, rows in shown:
                points = [(row["round"], row[name], row[f"{name}_worst"]) for row in rows if name in row]
                if points:
                    rounds, means, worst = zip(*points, strict=True)
                    axes.plot(rounds, means, **looks[group.label])
                    axes.plot(rounds, worst, color=looks[group.label]["color"], linewidth=0.6, alpha=0.4)
        if handles := axes.lines[::2]:
            legend(figure, handles, width or PAGE)
    return [Picture("training", figure, caption)]
