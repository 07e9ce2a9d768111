"""A user's study in Python. Its graph is an object, which `run_study` saves to a file."""

import networkx

import decentral

study = {
    "algorithm": {"name": "nids", "step_size": 0.02},
    "data": "iris",
    "problem": "softmax",
    "rounds": 4,
    "study": {"name": "sweep", "vary": {"graph": [networkx.star_graph(3)]}},
}
frame = decentral.run_study(study, workers=1, quiet=True)
