"""Automatic choice of the step sizes, local steps and compressor that are "auto". One way leads through this package:

1. `Facts` has the constants of the problem and the graph, and `measured_error` adds the compressor's error.
2. `plan.make_plan` turns them into a `Plan`: a strategy, where its trials run, their budget, a fallback and the restarts.
3. One function runs each strategy, and starts from the method's own `formulas`: `pattern.search` (short trials),
   `grid.search` (long trials), `climb.search` (no surrogate) and `workload.choose` (rounds = "auto").
   `strategies.search` selects it on rank 0.
4. It returns a `Candidate`, or the `NoValues` that says why the formulas stay.
5. `resolve.resolve` enters each value with its source into a `Choice`, and `restarts` has more careful ones.

No module here imports a single method. A method declares its limits and needs through `Algorithm`, as with `ceilings`.
Only the messages of `draft` name the keys `form` and `relaxation` of LT-ADMM-CC.
"""
