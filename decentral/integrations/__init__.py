"""This package adds decentralized training to other frameworks. Each module needs its framework, an optional extra.

`transformers` has a `Trainer` for Hugging Face, `lightning` a `Strategy`, and `accelerate` an `Accelerator`.
`compression` instead quantizes the gradients of the frameworks' own trainers.
"""
