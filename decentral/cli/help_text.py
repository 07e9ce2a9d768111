"""The overview that `decentral --help` prints, and the examples that end the help of each command."""

from collections.abc import Mapping

GROUPS = {
    "Get started": ("demo", "init", "check"),
    "Run experiments": ("run", "launch", "study", "tune"),
    "Use the results": ("compare", "report", "export", "prune", "cite"),
    "Look things up": ("show", "list", "data"),
    "Other commands": ("bench", "completion", "help"),
}
EXAMPLES = {
    "demo": ["demo", "demo -n 1 --methods lt-admm-cc,lead"],
    "init": ["init", "init job.sh"],
    "check": ["check", "launch -n 4 check config.toml"],
    "run": ["run config.toml", "run config.toml --set algorithm.name=lead --set graph.agents=16"],
    "launch": ["launch -n 8 config.toml", "launch -n 4 train.py", "launch -n 8 --hostfile hosts study study.toml"],
    "study": ["study study.toml --list", "study study.toml --workers 4"],
    "tune": ["tune config.toml --methods lead,nids --trials 10 --for bytes"],
    "compare": ["compare results --sort bytes", "compare results --network 1gbit,0.1ms --t-g 1e-6"],
    "report": ["report results", "report results --width column --out figures"],
    "export": ["export results/fit-1a2b3c4d --out model.csv", "export results/job-1a2b3c4d --out model.safetensors"],
    "prune": ["prune results/job-1a2b3c4d --method magnitude,wanda --sparsity 0.5,0.7"],
    "cite": ["cite lead", "cite config.toml"],
    "show": ["show config.toml", "show torus:6x6 --method lead"],
    "list": ["list algorithms"],
    "data": ["data", "data fetch a9a"],
    "completion": ["completion bash"],
    "help": ["help run"],
}
"""The arguments of each command's examples. `bench` has its own help."""


def examples(command: str) -> str:
    """The last section of a command's help."""
    return "\nexamples:\n" + "".join(f"  decentral {arguments}\n" for arguments in EXAMPLES.get(command, []))


def overview(summaries: Mapping[str, str]) -> str:
    """The commands in their groups, each with its summary, within the terminal's width."""
    import shutil  # not at the top: each rank would load these two
    import textwrap

    width = max(40, shutil.get_terminal_size().columns)
    lines = ["Decentralized, peer-to-peer training with compressed messages.", "usage: decentral [--version] COMMAND"]
    for title, names in GROUPS.items():
        lines += ["", f"{title}:"]
        for name in names:
            label = f"  {name:<12}"
            lines += textwrap.wrap(summaries[name], width, initial_indent=label, subsequent_indent=" " * len(label))
    lines += ["", "To begin: decentral demo, or decentral init", "Options and examples: decentral help COMMAND"]
    return "\n".join(lines) + "\n"
