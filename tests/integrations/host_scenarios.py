"""The three frameworks with `agent="host"`, on two hosts of two ranks. `tests/torch/test_host_agents.py` runs this."""

import sys
from datetime import timedelta

import pytorch_lightning
import torch
from accelerate import InitProcessGroupKwargs
from torch import nn
from torch.utils.data import DataLoader
from transformers import TrainingArguments

from decentral.integrations.accelerate import Accelerator
from decentral.integrations.lightning import DecentralStrategy
from decentral.integrations.transformers import Trainer
from decentral.transport.watchdog import watch
from tests.torch.host_scenarios import HOSTS, WORLD, on_host
from tests.torch.models import RANK, row

JOIN = {"parts": 2, "agent": "host", "exchange": "neighbors"}
DATA = [{"x": x} for x in torch.randn(128, 8, generator=torch.Generator().manual_seed(0))]


class Model(pytorch_lightning.LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(8, 128), nn.Linear(128, 8))

    def forward(self, x):
        self.last_weights = row(self).numpy().tobytes()
        return {"loss": (self.layers(x) - x).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


def trainer(model, resumes):
    arguments = TrainingArguments(
        "trainer",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        num_train_epochs=2,
        learning_rate=0.01,
        save_steps=9,
        ddp_timeout=7000,
    )
    Trainer(model, arguments, train_dataset=DATA, join=JOIN).train(resumes and "trainer/checkpoint-9")
    assert watch.limit == 7000


def accelerate(model, resumes):
    handler = InitProcessGroupKwargs(backend="gloo", timeout=timedelta(hours=2))
    accelerator = Accelerator(join=JOIN | {"exchange": "mean"}, kwargs_handlers=[handler])
    model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(DATA, 4))
    assert watch.limit == 7200
    if resumes:
        accelerator.load_state("accelerate0")
    for epoch in range(resumes, 2):
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        accelerator.save_state(f"accelerate{epoch}")
    accelerator.free_memory()


def lightning(model, resumes):
    saves = pytorch_lightning.callbacks.ModelCheckpoint("lightning", "{epoch}", save_top_k=-1)
    strategy = DecentralStrategy(package="pytorch_lightning", delay=2, **JOIN)
    fitter = pytorch_lightning.Trainer(
        strategy=strategy, max_epochs=2, gradient_clip_val=1.0, callbacks=[saves], use_distributed_sampler=False
    )
    fitter.fit(model, DataLoader(DATA[RANK::4], 4), ckpt_path="lightning/epoch=0.ckpt" if resumes else None)


with on_host(RANK % HOSTS):
    for framework in trainer, accelerate, lightning:
        whole, resumed = Model(), Model()
        framework(whole, resumes=False)
        framework(resumed, resumes=True)
        assert torch.equal(row(whole), row(resumed)), framework
        assert len(set(WORLD.all_gather(whole.last_weights))) == HOSTS
        inputs = torch.stack([sample["x"] for sample in DATA])
        assert whole(inputs)["loss"] < 0.2 * Model()(inputs)["loss"]
    WORLD.all_gather(None)
    print("all frameworks have passed", file=sys.stderr, flush=True)

    accelerator = Accelerator(join=JOIN | {"timeout": 5})
    accelerator.prepare(whole, whole.configure_optimizers())
    if RANK == 0:
        accelerator.save_state("alone")
    accelerator.wait_for_everyone()
