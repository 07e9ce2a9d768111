"""The tasks whose memory measure.py reports."""

from pydoc_data.topics import topics

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from decentral.networks import models
from decentral.torch import Task


def noise(rows: int = 256) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.randn(rows, 3072), torch.arange(rows) % 10


def mlp(width: int) -> Task:
    """A perceptron with two hidden layers, on noise."""
    return Task(
        models.mlp(3072, 10, [width, width]),
        TensorDataset(*noise()),
        test=TensorDataset(*noise(32)),
        loss=lambda model, batch: cross_entropy(model(batch[0]), batch[1]),
    )


def distilgpt2() -> Task:
    """All parameters of distilgpt2, on pieces of 32 tokens from Python's language reference."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    name = "distilbert/distilgpt2"
    paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))  # Topics repeat each other.
    text = " ".join(" ".join(paragraphs).split())
    tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False)["input_ids"])
    pieces = [{"input_ids": piece, "labels": piece} for piece in tokens.split(32)[:-1]]
    train, test = torch.utils.data.random_split(pieces, [len(pieces) - 16, 16])
    return Task(AutoModelForCausalLM.from_pretrained(name), train, test=test)
