"""Tasks as users write them, and a configuration for them."""

import os
import random

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import Dataset, TensorDataset

import decentral
from decentral.runner import Silent
from decentral.torch import Task


def configured(job="noisy", overrides=(), **keys):
    table = {
        "rounds": 4,
        "seed": 3,
        "graph": "star:4",
        "problem": {"task": f"{__file__}:{job}" if isinstance(job, str) else job},
        "algorithm": {"name": "lt-admm-cc", "step_size": 0.05, "local_steps": 2, "estimator": {"batch": 4}},
    }
    return decentral.parse(table | keys, overrides)


def run(*arguments, resume=False, **keys):
    return decentral.run(configured(*arguments, **keys), resume=resume, try_remedies=False)


def points(count):
    X = torch.randn(count, 5)
    return TensorDataset(X, X[:, :3].argmax(1))


def mlp(*middle):
    return nn.Sequential(nn.Linear(5, 7), *middle, nn.Tanh(), nn.Linear(7, 3))


def cross_entropy(model, batch):
    return F.cross_entropy(model(batch[0]), batch[1])


def accuracy(model, batch):
    return {"accuracy": (model(batch[0]).argmax(1) == batch[1]).float().mean()}


class Augmented(Dataset):
    """It draws from all three global generators."""

    def __init__(self, count):
        self.points = points(count)

    def __len__(self):
        return len(self.points)

    def __getitem__(self, index):
        x, y = self.points[index]
        return x + 0.1 * (torch.randn(5) + random.random() + np.random.rand()), y  # noqa: NPY002


def noisy(samples=90):
    train = Augmented(samples)
    model = mlp(nn.BatchNorm1d(7), nn.Dropout(0.2))
    return Task(model, train, test=points(70), loss=cross_entropy, metrics=accuracy, labels=train.points.tensors[1])


def plain():
    return Task(mlp(), points(42), loss=cross_entropy)


class Huge(Dataset):
    """Four terabytes. It notes each read in a file."""

    def __len__(self):
        return 200_000_000_000

    def __getitem__(self, index):
        with open("reads", "a") as file:
            print(index, os.getpid(), file=file)
        return torch.randn(5), index % 3


def huge():
    return Task(mlp(), Huge(), test=points(5), loss=cross_entropy)


class Damaged(Augmented):
    def __getitem__(self, index):
        if index == 13:
            raise OSError("the file is truncated")
        return super().__getitem__(index)


def damaged():
    return Task(mlp(), Damaged(16), test=points(5), loss=cross_entropy)


def ragged():
    def loss(model, batch):
        targets = batch.pop("targets")
        packed = nn.utils.rnn.pack_sequence(batch["sequences"], enforce_sorted=False)
        return F.mse_loss(model(packed)[1][0], targets)

    def collate(samples):
        return {"sequences": samples, "targets": torch.stack([sample.mean(0) for sample in samples])}

    return Task(nn.GRU(2, 2), [torch.randn(1 + i % 5, 2) for i in range(20)], loss=loss, collate_fn=collate)


def several_inputs_and_targets():
    def loss(model, batch):
        left, right, label, size = batch
        outputs = model(left, right)
        weighted = F.cross_entropy(outputs[:, :3], label, weight=torch.tensor([1.0, 9.0, 3.0]))
        return weighted + F.l1_loss(outputs[:, 3:], size)

    data = TensorDataset(torch.randn(20, 2), torch.randn(20, 4), torch.arange(20) % 3, torch.rand(20, 2))
    return Task(nn.Bilinear(2, 4, 5), data, loss=loss)


def tied_frozen_masked():
    def loss(model, tokens):
        return F.cross_entropy(model(tokens[:, :-1]).mT, tokens[:, 1:], ignore_index=0)

    model = nn.Sequential(nn.Embedding(6, 4), nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 6))
    model[2].weight = model[0].weight
    model.unused = nn.Parameter(torch.ones(3))
    return Task(model, torch.randint(6, (20, 9)), loss=loss)


def sparse():
    model = nn.Sequential(nn.EmbeddingBag(30, 4, sparse=True), nn.Linear(4, 3))
    return Task(model, TensorDataset(torch.randint(30, (20, 3)), torch.arange(20) % 3), loss=cross_entropy)


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("seen", torch.tensor(0))
        self.register_buffer("hashes", torch.tensor([2**53 + 1]))

    def forward(self, x):
        if self.training:
            self.seen = self.seen + len(x)
        return x * (self.hashes % 2) + 0.01 * self.seen


def buffers():
    spectral = nn.utils.parametrizations.spectral_norm(nn.Linear(7, 7))
    return Task(mlp(nn.BatchNorm1d(7), spectral, Counting()), points(20), loss=cross_entropy)


def autocast():
    return Task(mlp(), points(20), loss=torch.autocast("cpu", torch.bfloat16)(cross_entropy))


def recomputed():
    def loss(model, batch):
        return F.cross_entropy(checkpoint(model[1:], model[0](batch[0]), use_reentrant=model.training), batch[1])

    return Task(mlp(), points(20), loss=loss)


def lazy():
    return Task(mlp(nn.LazyLinear(7)), points(20), loss=cross_entropy)


def typed(dtype="float64"):
    X, y = points(20).tensors
    dtype = getattr(torch, dtype)
    return Task(mlp().to(dtype), TensorDataset(X.to(dtype), y), loss=cross_entropy)


def lora():
    import peft
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=11, **sizes))
    model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"]))
    return Task(model, [{"input_ids": row, "labels": row} for row in torch.randint(11, (20, 6))])


def wide():
    """Four million parameters."""
    model = mlp(nn.Linear(7, 2000), nn.Linear(2000, 2000), nn.Linear(2000, 7))
    return Task(model, points(512), test=points(4), loss=cross_entropy)


class Language(nn.Module):
    """It computes its loss as Transformers' models do, for the next token if it `shifts`."""

    def __init__(self, shifts):
        super().__init__()
        self.shifts = shifts
        self.embedding = nn.Embedding(9, 6)
        self.hidden = nn.Linear(6, 6)
        self.head = nn.Linear(6, 9)

    def forward(self, input_ids, labels):
        logits = self.head(self.hidden(self.embedding(input_ids)).tanh())
        if self.shifts:
            logits, labels = logits[:, :-1], labels[:, 1:]
        return {"loss": F.cross_entropy(logits.mT, labels)}


def texts(lengths):
    """Short texts consist of other tokens than long ones, and so have another loss."""
    samples = []
    for i, length in enumerate(lengths):
        tokens = (torch.arange(12) + i) % 7 if length > 3 else 7 + torch.arange(12) % 2
        samples.append({"input_ids": tokens, "labels": tokens.masked_fill(torch.arange(12) >= length, -100)})
    return samples


def language(shifts=True):
    model = Language(shifts)
    model.head.bias.data[7:] = -2
    return Task(model, texts([1 + 7 * i % 12 for i in range(40)]), test=texts([2] * 10 + [0] + [12] * 9))


def recipe():
    task = language()
    model = task.model
    model.spare = nn.Parameter(torch.ones(3))
    groups = [
        {"params": [model.hidden.bias, model.spare], "weight_decay": 0.3},
        {"params": model.head.parameters(), "lr_scale": 5, "weight_decay": 0},
    ]
    return Task(model, task.train, test=task.test, param_groups=groups)


def scored():
    from sklearn.metrics import f1_score, roc_auc_score

    train = points(90)
    return Task(
        mlp(),
        train,
        test=points(50),
        loss=cross_entropy,
        labels=train.tensors[1],
        predict=lambda model, batch: (model(batch[0]).softmax(1), batch[1]),
        scores={
            "f1": lambda chances, targets: f1_score(targets, chances.argmax(1), average="macro"),
            "auc": lambda chances, targets: roc_auc_score(targets, chances, multi_class="ovr"),
        },
        maximize=["f1"],
    )


def site_tests():
    tests = [points(3 + 4 * agent) for agent in range(9)]
    return Task(mlp(), points(40), test=lambda agent: tests[agent], loss=cross_entropy, metrics=accuracy)


def site_files():
    return Task(mlp(), lambda agent: TensorDataset(*torch.load(f"site{agent}.pt")), loss=cross_entropy)


def normed(features, outputs):
    return nn.Sequential(nn.BatchNorm1d(features), nn.Linear(features, outputs))


class Start(Silent):
    """A watch that notes the round at which the run begins."""

    def start(self, record, first, rounds):
        self.first = first
