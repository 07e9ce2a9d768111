"""A small GPT-2 learns the source of Python's standard library at four sites, each with its own packages."""

import re
import sysconfig
from collections import Counter
from functools import cache
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel

import decentral
from results.language_model.setting import TUNING_SEED

PACKAGES_BY_SITE = (
    ("asyncio", "multiprocessing", "concurrent"),
    ("email", "http", "urllib", "wsgiref"),
    ("xml", "importlib", "unittest", "json"),
    ("pydoc_data",),  # the language reference, in English
)
VOCABULARY = 1024
LENGTH = 32
ROWS_PER_SITE = 5200
"""All sites have fewer if the text of one is shorter, as in Python 3.14."""
VALIDATION_ROWS = slice(0, 150)
TEST_ROWS = slice(150, 300)
TRAINING_ROWS = slice(300, None)


def source_of(package: str) -> str:
    """Return the source code of a package of the standard library."""
    texts = []
    for file in sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py")):
        if "test" not in file.parts[-3:]:  # Only some distributions install these.
            texts.append(file.read_text(encoding="utf-8"))
    return "\n".join(texts)


def tokens_of(packages: tuple[str, ...]) -> list[str]:
    """Return the first words and punctuation marks of some packages."""
    tokens = []
    for package in packages:
        tokens += re.findall(r"[a-z]+|\S", source_of(package).lower())
    return tokens[: ROWS_PER_SITE * LENGTH]


@cache
def rows_by_site() -> torch.Tensor:
    """Return token ids of shape (sites, rows, LENGTH), with the rows in a fixed random order. Rare words have the id 0."""
    texts = [tokens_of(packages) for packages in PACKAGES_BY_SITE]
    counts: Counter[str] = Counter()
    for text in texts:
        counts.update(text)
    words = sorted(dict(counts.most_common(VOCABULARY - 1)))
    ids = {word: number for number, word in enumerate(words, 1)}
    rows = min(map(len, texts)) // LENGTH
    sites = []
    for text in texts:
        encoded = torch.tensor([ids.get(word, 0) for word in text[: rows * LENGTH]])
        sites.append(encoded.view(rows, LENGTH))
    order = torch.randperm(rows, generator=torch.Generator().manual_seed(0))
    return torch.stack(sites)[:, order]


def next_token_loss(model: torch.nn.Module, ids: torch.Tensor) -> torch.Tensor:
    return model(ids, labels=ids).loss


def make(seed: int) -> decentral.torch.Task:
    held_out = TEST_ROWS
    if seed == TUNING_SEED:
        held_out = VALIDATION_ROWS
    rows = rows_by_site()
    train = rows[:, TRAINING_ROWS]
    config = GPT2Config(
        vocab_size=VOCABULARY,
        n_positions=LENGTH,
        n_embd=128,
        n_layer=2,
        n_head=4,
        activation_function="gelu",
        resid_pdrop=0.0,
        embd_pdrop=0.0,
        attn_pdrop=0.0,
        bos_token_id=None,
        eos_token_id=None,
        use_cache=False,
    )
    torch.manual_seed(seed)
    model = GPT2LMHeadModel(config)
    model.loss_type = "ForCausalLM"
    return decentral.torch.Task(
        model, lambda site: list(train[site]), test=lambda site: list(rows[site, held_out]), loss=next_token_loss
    )
