"""The stock trainers with compressed gradients. tests/torch/test_compress.py runs this under torchrun, on two ranks."""

import pytorch_lightning as L
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator
from torch.utils.data import DataLoader

import decentral
from decentral.integrations.compression import compress_trainer

torch.manual_seed(0)
X = torch.randn(256, 128)
DATA = [{"x": x} for x in X]


class Autoencoder(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(128, 128)

    def forward(self, x):
        return {"loss": (self.layer(x) - x).square().mean()}

    def training_step(self, batch):
        return self(**batch)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.02)


def accelerate(model):
    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(model, model.configure_optimizers(), DataLoader(DATA, 16))
    decentral.torch.compress(model)
    for batch in [*loader] * 4:
        optimizer.zero_grad()
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
    return model.compression_state


def hugging_face(model):
    arguments = transformers.TrainingArguments("out", use_cpu=True, learning_rate=0.02, report_to=[], disable_tqdm=True)
    trainer = transformers.Trainer(model, arguments, train_dataset=DATA)
    state = compress_trainer(trainer)
    trainer.train()
    once = state.bytes_uncompressed
    trainer.train()
    assert state.bytes_uncompressed == 2 * once
    return state


def lightning(model):
    trainer = L.Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=4, logger=False, enable_progress_bar=False
    )
    state = compress_trainer(trainer)
    trainer.fit(model, DataLoader(DATA, 16))
    return state


for train in (accelerate, hugging_face, lightning):
    model = Autoencoder()
    before = model(X)["loss"]
    state = train(model)
    assert 0 < state.bytes_sent < state.bytes_uncompressed / 6
    assert model(X)["loss"] < before / 2
    first = model.layer.weight.detach().clone()
    dist.broadcast(first, 0)
    assert torch.equal(first, model.layer.weight)
    print(f"{train.__name__} passed", flush=True)
dist.barrier()
dist.destroy_process_group()
