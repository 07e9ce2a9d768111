"""The trainings of `test_lightning.py`. All of one job share its processes, because the imports take longest.

    python -m tests.integrations.lightning_scenarios JOB

Each rank writes what it has seen to SCENARIO-RANK.pt in the working directory.
"""

import gc
import os
import runpy
import shutil
import signal
import sys
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytorch_lightning as pl
import torch
import torchmetrics
from pytorch_lightning.callbacks import (
    EarlyStopping,
    EMAWeightAveraging,
    LambdaCallback,
    ModelCheckpoint,
    StochasticWeightAveraging,
)
from pytorch_lightning.loggers import TensorBoardLogger
from pytorch_lightning.plugins import MixedPrecision
from pytorch_lightning.plugins.environments import TorchElasticEnvironment
from pytorch_lightning.strategies import DDPStrategy
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from decentral.errors import ConfigError
from decentral.integrations.lightning import DecentralStrategy
from decentral.launcher import launched_rank
from tests.integrations.comparisons import NO_EXCHANGE, PAIRS

RANK = launched_rank()
EXAMPLE = Path(__file__).parents[2] / "launch" / "examples" / "lightning_strategy.py"
X = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
DATA = TensorDataset(torch.arange(64), X, X[:, :2] - X[:, 2:4])


def loader(batch_size=4):
    return DataLoader(DATA, batch_size)


def row(module):
    return torch.cat([p.detach().flatten() for p in module.parameters()])


class Model(pl.LightningModule):
    """It has dropout, a schedule, and a frozen weight of 400 kB."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.05), nn.Tanh(), nn.Linear(16, 2))
        self.frozen = nn.Parameter(torch.randn(100_000), requires_grad=False)
        self.count = torchmetrics.SumMetric()
        self.seen = {"samples": [], "losses": [], "validated": [], "own": [], "counts": []}

    def loss(self, batch):
        return (self.net(batch[1]) - batch[2]).square().mean()

    def training_step(self, batch, _):
        self.seen["samples"] += batch[0].tolist()
        loss = self.loss(batch)
        self.log("loss", loss, sync_dist=True)
        return loss

    def validation_step(self, batch, index):
        if index == 0:
            self.seen["validated"].append(row(self.net))
        self.count.update(len(batch[0]))
        self.log("count", self.count)
        self.log("val_loss", self.loss(batch), sync_dist=True)
        self.log("own_score", float(self.current_epoch if RANK else -self.current_epoch))

    def on_train_epoch_end(self):
        self.seen["own"].append(row(self.net))
        self.seen["losses"].append(self.trainer.callback_metrics["val_loss"].item())
        self.seen["counts"].append(self.trainer.callback_metrics["count"].item())

    def on_save_checkpoint(self, checkpoint):
        checkpoint["seen_by_hook"] = row(self.net)
        checkpoint["added_by_hook"] = self.net.state_dict()

    def test_step(self, batch, _):
        self.log("test_loss", self.loss(batch), sync_dist=True)

    def predict_step(self, batch, _):
        return batch[0]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.02)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)]


class TwoOptimizers(Model):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        for optimizer in self.optimizers():
            optimizer.zero_grad()
            self.manual_backward(super().training_step(batch, index))
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam(self.net[0].parameters(), 0.02), torch.optim.SGD(self.net[3].parameters(), 0.05, 0.5)]


class Unequal(Model):
    """Rank 1 has other targets and three times the weight, so the mean of the ranks' optima is not optimal."""

    def loss(self, batch):
        indices, inputs, targets = batch
        return (0.5 + RANK) * super().loss((indices, inputs, targets + 2 * RANK))


class UnequalWithSGD(Unequal):
    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), lr=0.05)


class Halted(Model):
    def on_load_checkpoint(self, checkpoint):
        checkpoint["optimizer_states"][0]["param_groups"][0]["lr"] = 0.0


class Overflowing(Model):
    def training_step(self, batch, index):
        return super().training_step(batch, index) * (torch.inf if (RANK, index) == (1, 2) else 1)


class Failing(Model):
    def training_step(self, batch, index):
        if (RANK, self.current_epoch, index) == (1, 1, 3):
            raise RuntimeError("this rank fails alone")
        return super().training_step(batch, index)


def make_trainer(*callbacks, strategy=None, **arguments):
    checkpointing = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    defaults = quiet | {"max_epochs": 3, "accelerator": "cpu", "enable_checkpointing": checkpointing}
    return pl.Trainer(
        strategy=strategy or DecentralStrategy(**PAIRS), callbacks=list(callbacks), **defaults | arguments
    )


def fit(*callbacks, model=Model, ckpt_path=None, **arguments):
    trainer = make_trainer(*callbacks, **arguments)
    trainer.fit(model(), loader(), loader(batch_size=16), ckpt_path=ckpt_path)
    return trainer


def record(name, trainer, **more):
    module = trainer.lightning_module
    torch.save(module.seen | {"end": row(module.net), "steps": trainer.global_step} | more, f"{name}-{RANK}.pt")


STRATEGIES = {
    "ddp": lambda: DDPStrategy(cluster_environment=TorchElasticEnvironment()),
    "ours": lambda: DecentralStrategy(**PAIRS),
    "control": lambda: DecentralStrategy(**NO_EXCHANGE),
}


def unequal_data():
    for name, strategy in STRATEGIES.items():
        record(f"sgd_{name}", fit(model=UnequalWithSGD, strategy=strategy(), devices=2))
        record(
            f"clipped_{name}",
            fit(model=UnequalWithSGD, strategy=strategy(), devices=2, gradient_clip_val=1.0, max_epochs=10),
        )
        checkpoint = ModelCheckpoint(f"adam_{name}", "{epoch}", every_n_epochs=5)
        arguments = {"model": Unequal, "devices": 2, "max_epochs": 8}
        record(f"adam_{name}", fit(checkpoint, strategy=strategy(), **arguments))
        record(f"from_ddp_{name}", fit(ckpt_path="adam_ddp/epoch=4.ckpt", strategy=strategy(), **arguments))


def against_ddp():
    for name in "ours", "ddp":
        trainer = fit(
            ModelCheckpoint(name, "{epoch}", save_top_k=-1),
            strategy=STRATEGIES[name](),
            devices=2,
            logger=TensorBoardLogger("logs", name),
            log_every_n_steps=2,
            accumulate_grad_batches=2,
            gradient_clip_val=1.0,
            max_epochs=6,
        )
        record(name, trainer)
    trainer = fit(model=Halted, ckpt_path="ours/epoch=2.ckpt", max_epochs=4)
    record("halted", trainer, exchanges=trainer.strategy.peers.steps)


def best_and_second_fit():
    best = ModelCheckpoint("best", "{epoch}", monitor="val_loss", save_top_k=2, save_last="link")
    trainer = fit(best, ModelCheckpoint("weights", "{epoch}", save_weights_only=True), max_epochs=4)
    trainer.save_checkpoint("after_fit.ckpt")
    record(
        "best",
        trainer,
        alone=row(Model.load_from_checkpoint("best/last.ckpt").net),
        after_fit=row(Model.load_from_checkpoint("after_fit.ckpt").net),
        score=best.best_model_score.item(),
        validation=trainer.validate(dataloaders=loader(), ckpt_path="best", verbose=False)[0]["val_loss"],
        test=trainer.test(dataloaders=loader(), ckpt_path="best", verbose=False)[0]["test_loss"],
        predicted=torch.cat(trainer.predict(dataloaders=loader(), ckpt_path="best")).tolist(),
    )
    record("from_link", fit(ckpt_path="best/last.ckpt", max_epochs=4))
    record("from_after_fit", fit(ckpt_path="after_fit.ckpt", max_epochs=5))
    trainer = fit(max_epochs=1)
    trainer.fit_loop.max_epochs = 2
    trainer.fit(trainer.lightning_module, loader(), loader())
    record("second_fit", trainer, exchanges=trainer.strategy.peers.steps)


def variants():
    record("stopped", fit(EarlyStopping("own_score", patience=1), max_epochs=9))
    scaler = torch.amp.GradScaler("cpu", init_scale=64)
    trainer = fit(model=Overflowing, plugins=[MixedPrecision("16-mixed", "cpu", scaler)], max_epochs=2)
    record("overflow", trainer, scale=scaler.get_scale(), exchanges=trainer.strategy.peers.steps)
    record("manual", fit(ModelCheckpoint("manual", "{epoch}", save_top_k=-1), model=TwoOptimizers))
    record("manual_resumed", fit(model=TwoOptimizers, ckpt_path="manual/epoch=0.ckpt"))
    record("delay", fit(strategy=DecentralStrategy(delay=True, **PAIRS)))
    for exchange, resumed_with in ("neighbors", {"parts": 1, "graph": "ring"}), ("mean", {}):
        first, second = DecentralStrategy(parts=1, exchange=exchange), DecentralStrategy(**resumed_with)
        record(
            exchange, fit(ModelCheckpoint(exchange, "{epoch}", save_top_k=-1), strategy=first, gradient_clip_val=1.0)
        )
        record(f"{exchange}_resumed", fit(ckpt_path=f"{exchange}/epoch=0.ckpt", strategy=second, gradient_clip_val=1.0))
    record("overlap", fit(strategy=DecentralStrategy(algorithm="primal-dual", overlap=True)))
    saving = LambdaCallback(on_validation_epoch_end=lambda trainer, _: trainer.save_checkpoint("inside/model.ckpt"))
    record("saved_inside", fit(saving))
    record("swapped", fit(LambdaCallback(on_validation_start=negate, on_validation_end=negate)))
    record("whole", fit())
    record("whole_control", fit(strategy=DecentralStrategy(**NO_EXCHANGE)))


def ported_from_ddp():
    class Exporting(ModelCheckpoint):
        def _save_checkpoint(self, trainer, filepath):
            super()._save_checkpoint(trainer, filepath)
            self.exported = row(trainer.lightning_module.net)

    calibrate = LambdaCallback(
        setup=lambda trainer, module, stage: module.register_buffer("threshold", torch.zeros(())),
        on_validation_epoch_end=lambda trainer, module: module.threshold.fill_(7),
    )
    checkpoint = Exporting("ported", "last")
    of_ddp = {"find_unused_parameters": True, "forward_sync_buffers": False, "init_sync": True}
    strategy = DecentralStrategy(**of_ddp, timeout=timedelta(minutes=9))
    record("ported", fit(calibrate, checkpoint, strategy=strategy, max_epochs=1), exported=checkpoint.exported)


def terminated():
    try:
        fit(LambdaCallback(on_train_batch_end=lambda *_: signal.raise_signal(signal.SIGTERM)), strategy="decentral")
    except SystemExit as stop:
        print(f"status {stop.code}, a strategy: {issubclass(DecentralStrategy, pl.strategies.Strategy)}")


def negate(trainer, module):
    module.net[0].weight.data.neg_()


def killed():
    """Rank 0 is killed in the second save, when the states of all ranks and half of Lightning's file are written."""

    def write_half(checkpoint, path):
        Path(path).write_bytes(Path("killed/last.ckpt").read_bytes()[:1000])
        os.kill(os.getpid(), signal.SIGKILL)

    def arm(trainer, module):
        if trainer.current_epoch == 1:
            mock.patch("lightning_fabric.plugins.io.torch_io._atomic_save", write_half).start()

    checkpoint = ModelCheckpoint("killed", "last", enable_version_counter=False)
    fit(checkpoint, LambdaCallback(on_train_epoch_start=arm))


class OwnAverage(pl.Callback):
    def on_train_batch_end(self, trainer, module, *_):
        self.shadows = [torch.full_like(p, RANK) for p in module.net.parameters()]

    def state_dict(self):
        return {"shadows": self.shadows}


def copies_of_the_weights():
    averages = {"ema": EMAWeightAveraging(decay=0.9), "swa": StochasticWeightAveraging(0.02, swa_epoch_start=1)}
    for name, average in averages.items():
        strategy = DecentralStrategy(parts=2, delay=2, exchange="mean")
        own = OwnAverage()
        trainer = fit(average, own, ModelCheckpoint(name, "last"), model=Unequal, strategy=strategy, max_epochs=2)
        record(name, trainer, shadow=own.shadows[0])


def first_job():
    copies_of_the_weights()
    against_ddp()
    unequal_data()
    best_and_second_fit()
    variants()
    ported_from_ddp()
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    killed()


def second_job():
    checkpoint = ModelCheckpoint("killed", "last", enable_version_counter=False)
    record("resumed", fit(checkpoint, ckpt_path="last"))
    fit(ModelCheckpoint("failed", "{step}", save_last=True, save_on_exception=True), model=Failing)


def alone():
    record("alone", fit(ModelCheckpoint("alone", "{epoch}"), devices=2))
    record("one_of_two", fit(ckpt_path="manual/epoch=2.ckpt", model=TwoOptimizers))
    record("after_failure", fit(ckpt_path="failed/step=11.ckpt", max_epochs=2))
    shutil.copy("ours/epoch=5.ckpt", "copied.ckpt")
    record("copied", fit(ckpt_path="copied.ckpt", max_epochs=6))
    edited = torch.load("ours/epoch=5.ckpt")
    edited["state_dict"]["net.3.bias"].zero_()
    torch.save(edited, "edited.ckpt")
    shutil.copytree("ours/epoch=5.ckpt.ranks", "edited/epoch=5.ckpt.ranks")
    record("edited", fit(ckpt_path=shutil.move("edited.ckpt", "edited"), max_epochs=6))
    Path("elastic.toml").write_text('[algorithm]\nname = "pairs"\n[transport]\npatience = 2\n')
    terminated()
    elastic = {"patience": 1.5}, {"on_loss": "continue"}, {"config": "elastic.toml"}
    for arguments in *elastic, {"package": "lightnin"}, {"ddp_comm_hook": print}:
        try:
            DecentralStrategy(**arguments)
        except ConfigError as error:
            print(error)


if __name__ == "__main__":
    {"first": first_job, "second": second_job, "alone": alone}[sys.argv[1]]()
    gc.freeze()
