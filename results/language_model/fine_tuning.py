"""A short fine-tuning on sorted labels, in equal modelled seconds. Write fine_tuning.jsonl.

The first two layers of MiniLM learn from which package a line of Python comes. Each site has two of eight packages.
"""

# It takes 15 seconds on two cores while fine_tuning.jsonl has all runs, and about 30 minutes without that file.

import random
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

import decentral
from results.language_model import methods, modelled, search, setting, task
from results.language_model.methods import Method
from results.language_model.search import Entry, Journal, Settings

Sample = tuple[torch.Tensor, int]

JOURNAL = Journal(Path(__file__).with_name("fine_tuning.jsonl"))
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = ("asyncio", "email", "xml", "logging", "multiprocessing", "http", "importlib", "unittest")
LINES = 900
LEAST_CHARACTERS = 41
TOKENS = 16
VALIDATION_LINES = slice(0, 100)
TEST_LINES = slice(100, 200)
TRAINING_LINES = slice(200, None)
BATCH = 8
GRADIENTS = 200
METHODS = tuple(replace(method, gradients=GRADIENTS) for method in (methods.COMMON, methods.ALL_REDUCE))


@cache
def samples_of(label: int) -> list[Sample]:
    """Return distinct lines of a package, in a fixed random order."""
    lines = {line.strip() for line in task.source_of(PACKAGES[label]).splitlines()}
    long_lines = sorted(line for line in lines if len(line) >= LEAST_CHARACTERS)
    chosen = random.Random(0).sample(long_lines, LINES)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    encoded = tokenizer(chosen, max_length=TOKENS, truncation=True, padding="max_length", return_tensors="pt")
    return [(ids, label) for ids in encoded.input_ids]


def samples_at(site: int, lines: slice) -> list[Sample]:
    return samples_of(2 * site)[lines] + samples_of(2 * site + 1)[lines]


class MeanPooler(torch.nn.Module):
    """MiniLM was trained to describe a text by the mean over its tokens."""

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        return hidden.mean(1)


def classification_loss(model: torch.nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
    ids, labels = batch
    return model(ids, attention_mask=ids > 0, labels=labels).loss


def make(seed: int) -> decentral.torch.Task:
    held_out = TEST_LINES
    if seed == setting.TUNING_SEED:
        held_out = VALIDATION_LINES
    torch.manual_seed(seed)
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(PACKAGES), num_hidden_layers=2)
    model.bert.embeddings.requires_grad_(False)
    model.bert.pooler = MeanPooler()
    train = partial(samples_at, lines=TRAINING_LINES)
    return decentral.torch.Task(model, train, test=partial(samples_at, lines=held_out), loss=classification_loss)


def loss_of(method: Method, settings: Settings, seed: int = setting.TUNING_SEED) -> float:
    def train() -> Entry:
        return modelled.train(make(seed), method, settings, seed, BATCH)

    return JOURNAL.once(train, method=method.label, seed=seed, settings=settings)["loss"]


def tuned(method: Method) -> Settings:
    axes = (search.PERIOD, method.delays, search.STEP_SIZE, search.BETA1)
    return search.search(partial(loss_of, method), search.start_of("fine-tuning", method.label), axes)


def seed_losses(method: Method) -> list[float]:
    return [loss_of(method, tuned(method), seed) for seed in setting.SEEDS]


if __name__ == "__main__":
    with modelled.workers() as pool:
        list(pool.map(seed_losses, METHODS))
