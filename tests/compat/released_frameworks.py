"""Trainings with the integrations of 0.3.0, for two ranks. They have a folder each in the current directory.

"check" resumes each checkpoint, and compares the end with that of the run that was not stopped.
"write" made the checkpoints and the ends, with the code of that release. Never write them with later code.
"""

import shutil
import sys
from pathlib import Path

import numpy as np
import pytorch_lightning as lightning
import torch
from released_training import ABSOLUTE_TOLERANCE, RELATIVE_TOLERANCE, SAVED_AFTER, STEPS, make_model
from transformers import TrainingArguments

from decentral.integrations.accelerate import Accelerator
from decentral.integrations.lightning import DecentralStrategy
from decentral.integrations.transformers import Trainer
from decentral.launcher import launched_rank

ROWS = [{"unused": 0.0}] * 2
"""An epoch of one step. The model has its rank's data, so that the frameworks' sampling does not matter."""


class Model(lightning.LightningModule):
    def __init__(self, seed):
        super().__init__()
        self.layers = make_model("without-frozen", seed)

    def forward(self, unused=None):
        inputs = (torch.arange(24).reshape(8, 3) * 5 % 11).double() / 4 - 1
        targets = inputs[:, :2] * (1 + launched_rank())
        return {"loss": (self.layers(inputs) - targets).square().mean()}

    def training_step(self, batch):
        return self()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.05, eps=1e-3)


def with_accelerate(model, resumes):
    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(model, model.configure_optimizers())
    if resumes:
        accelerator.load_state("accelerate")
    for step in range(SAVED_AFTER if resumes else 0, STEPS):
        optimizer.zero_grad()
        accelerator.backward(model()["loss"])
        optimizer.step()
        if step + 1 == SAVED_AFTER:
            accelerator.save_state("accelerate")
    accelerator.peers.close(average=True)


def with_transformers(model, resumes):
    arguments = TrainingArguments(
        "transformers",
        max_steps=STEPS,
        save_steps=SAVED_AFTER,
        per_device_train_batch_size=1,
        max_grad_norm=0.0,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=ROWS, optimizers=(model.configure_optimizers(), None))
    trainer.train(resume_from_checkpoint=resumes)
    if not resumes and launched_rank() == 0:
        shutil.rmtree(f"transformers/checkpoint-{STEPS}")
        Path(f"transformers/checkpoint-{SAVED_AFTER}/training_args.bin").unlink()  # a pickle that is never loaded


class SaveHalfWay(lightning.Callback):
    def on_train_epoch_end(self, trainer, module):
        if trainer.global_step == SAVED_AFTER:
            trainer.save_checkpoint("lightning/half.ckpt")


def with_lightning(model, resumes):
    trainer = lightning.Trainer(
        strategy=DecentralStrategy(),
        accelerator="cpu",
        max_steps=STEPS,
        callbacks=[] if resumes else [SaveHalfWay()],
        barebones=True,
    )
    trainer.fit(model, torch.utils.data.DataLoader(ROWS), ckpt_path="lightning/half.ckpt" if resumes else None)


def main(action):
    resumes = action == "check"
    trainings = {"accelerate": with_accelerate, "transformers": with_transformers, "lightning": with_lightning}
    for name, train in trainings.items():
        model = Model(seed=100 if resumes else 0)  # the weights must come from the checkpoint
        train(model, resumes)
        end = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
        if resumes:
            expected = np.loadtxt(f"{name}-end.txt")
            np.testing.assert_allclose(end, expected, RELATIVE_TOLERANCE, ABSOLUTE_TOLERANCE, err_msg=name)
        elif launched_rank() == 0:
            np.savetxt(f"{name}-end.txt", end)


if __name__ == "__main__":
    main(sys.argv[1])
