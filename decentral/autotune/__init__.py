"""Automatic choice of the step sizes, local steps and compressor that are "auto". One way leads through this package:

1. `Facts` has the constants of the problem and the graph, and `measured_error` adds the compressor's error.
2. `plan.make_plan` turns them into a `Plan`: where the trials run, which keys they vary, their budget and the restarts.
3. One loop moves the step sizes, `compass.search`, from the method's own `formulas`. It has two scorers.
   On a smooth problem whose L is known, `search` uses the complete runs of `scorer`, and `horizons` spends their budget.
   On any other, `climb` uses `own_models`. With rounds = "auto", `workload.choose` comes first.
4. The result is a `Candidate`, or the `NoValues` that says why the formulas stay.
5. `resolve.resolve` enters each value with its source into a `Choice`. After a failure, `safer` steps back.

No module here imports a single method. A method declares its limits and needs through `Algorithm`, as with `ceilings`.
Only the messages of `draft` name the keys `form` and `relaxation` of LT-ADMM-CC.
"""
