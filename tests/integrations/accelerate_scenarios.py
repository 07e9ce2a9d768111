"""The jobs of test_accelerate.py, and the loop that all its scenarios vary."""

import gc
import math
import sys
from pathlib import Path

import accelerate
import torch
from accelerate.utils import DataLoaderConfiguration, ProjectConfiguration, set_seed
from torch.utils.data import DataLoader, TensorDataset

from decentral.errors import TransportError
from decentral.integrations.accelerate import Accelerator
from decentral.launcher import launched_rank
from tests.integrations.comparisons import NO_EXCHANGE, PAIRS
from tests.integrations.hugging_face import die_on_rank_1, record, refusal, run_example, weights


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Dropout(0.1), torch.nn.Linear(32, 1))


class Loop:
    """A regression with accumulation, clipping, dropout and a schedule. The targets of two ranks differ by 2."""

    def __init__(self, kind, folder, numbered=False, scaler=None, sgd=False, **keywords):
        if issubclass(kind, Accelerator):
            keywords.setdefault("join", PAIRS)
        self.accelerator = kind(
            gradient_accumulation_steps=2,
            dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
            project_config=ProjectConfiguration(folder, automatic_checkpoint_naming=numbered, total_limit=1),
            **keywords,
        )
        self.accelerator.scaler = scaler
        set_seed(0)
        x = torch.randn(256, 8)
        offset = 2 * self.accelerator.process_index + 1 - self.accelerator.num_processes
        y = x.sum(1, keepdim=True) + torch.randn(256, 1) + offset
        loader = DataLoader(TensorDataset(x, y), 8, shuffle=True)
        model = make_model()
        optimizer = (torch.optim.SGD if sgd else torch.optim.AdamW)(model.parameters(), lr=2e-2)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
        prepared = self.accelerator.prepare(model, optimizer, loader, schedule)
        self.model, self.optimizer, self.loader, self.schedule = prepared
        self.seen, self.losses, self.own = [], [], {}
        self.start = weights(self.model)

    def epoch(self, number):
        self.loader.set_epoch(number)
        total = torch.zeros(())
        for x, y in self.loader:
            with self.accelerator.accumulate(self.model):
                loss = torch.nn.functional.mse_loss(self.model(x), y)
                self.accelerator.backward(loss)
                if self.accelerator.sync_gradients:
                    self.accelerator.clip_grad_norm_(self.model.parameters(), 10.0)
                self.optimizer.step()
                self.schedule.step()
                self.optimizer.zero_grad()
            self.seen.append(x)
            total += loss.detach()
        self.losses.append(self.accelerator.reduce(total, "mean").item())
        self.accelerator.log({"loss": self.losses[-1]}, step=number)
        self.own[number] = weights(self.model)

    def run(self, epochs, save=None):
        for number in epochs:
            self.epoch(number)
            if save is not None:
                self.accelerator.save_state(save.format(number))
        return self

    def record(self, scenario, **more):
        wrapper = type(self.model).__name__
        record(scenario, seen=self.seen, losses=self.losses, start=self.start, own=self.own, wrapper=wrapper, **more)


def export(loop):
    accelerator = loop.accelerator
    with accelerator.averaged():
        inside = weights(accelerator.unwrap_model(loop.model))
    state = accelerator.get_state_dict(loop.model)
    accelerator.save_model(loop.model, "whole/final")
    after = weights(loop.model)
    loop.model.eval()
    for _ in range(2):
        accelerator.gather_for_metrics(torch.zeros(1))
        accelerator.unwrap_model(loop.model)
    loop.model.train()
    record("export", inside=inside, state=state, after=after)


def usual_ending(mode):
    """The script saves on rank 0 after each epoch. Without these saves, it must train in the same way."""
    loop = Loop(Accelerator, "ending", sgd=True)
    accelerator = loop.accelerator
    saved = []
    for number in range(2):
        loop.model.train(mode)
        set_seed(number)
        loop.epoch(number)
        accelerator.wait_for_everyone()
        if accelerator.is_main_process:
            accelerator.save(accelerator.unwrap_model(loop.model), "ending.pt")
        accelerator.wait_for_everyone()
        saved.append(torch.load("ending.pt", weights_only=False))
        saved[-1](torch.ones(8))
    accelerator.free_memory()
    plain = Loop(Accelerator, "ending", sgd=True)
    for number in range(2):
        plain.model.train(mode)
        set_seed(number)
        plain.epoch(number)
    plain.accelerator.free_memory()
    loop.record(f"ending_{mode}", saved=list(map(weights, saved)), end=weights(loop.model), plain=plain.own[1])


def overflow():
    """One gradient of rank 1 is infinite in the second step."""
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    loop = Loop(Accelerator, "overflow", scaler=scaler)
    loop.model[0].bias.register_hook(
        lambda gradient: gradient * math.inf if (launched_rank(), len(loop.seen)) == (1, 2) else gradient
    )
    loop.run([0]).record("overflow", scale=scaler.get_scale(), steps=loop.accelerator.peers.steps)


def several_models():
    """Two models share an optimizer, and a third has its own. Each rank starts with other weights."""
    torch.manual_seed(launched_rank())
    accelerator = Accelerator(join=PAIRS | {"every": 2})
    first, second, third = models = [torch.nn.Linear(4, 4) for _ in range(3)]
    optimizers = [
        torch.optim.SGD([*first.parameters(), *second.parameters()], lr=0.1),
        torch.optim.SGD(third.parameters(), lr=0.1),
    ]
    accelerator.prepare(first, third)
    lone_step = refusal(optimizers[1].step)
    optimizers = accelerator.prepare(*optimizers)
    accelerator.prepare(second)
    start = [weights(model) for model in models]
    for _ in range(4):
        accelerator.backward(third(second(first(torch.randn(8, 4)))).square().mean())
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    joined = sorted((len(peers.parameters), peers.steps, peers.every) for peers in accelerator.all_peers)
    own = [weights(model) for model in models]
    accelerator.free_memory()
    record(
        "several", joined=joined, lone_step=lone_step, start=start, own=own, end=weights(torch.nn.ModuleList(models))
    )


def misuse():
    class Exporting(Accelerator):
        def save_model(self, model):
            return weights(model)

    loop = Loop(Exporting, "misuse").run([0])
    accelerator = loop.accelerator
    messages = []
    for method in accelerator.save_state, accelerator.load_state, accelerator.get_state_dict:
        try:
            accelerator.peers.mean(0) if launched_rank() else method("same")
        except TransportError as error:
            messages.append(str(error))
    loop.model[3].bias.grad = torch.tensor([8.0 * launched_rank() - 1])
    norm = accelerator.clip_grad_norm_(loop.model.parameters(), 1.0)
    loop.record("misuse", messages=messages, norm=norm, exported=accelerator.save_model(loop.model))


def registered_ema():
    loop = Loop(Accelerator, "ema")
    ema = make_model()
    ema[0].weight.data.fill_(launched_rank())
    loop.accelerator.register_for_checkpointing(ema)
    loop.accelerator.save_state("ema/state")
    loop.accelerator.peers.close()
    record("ema", own=ema[0].weight.data, saved=torch.load("ema/state/custom_checkpoint_0.pkl")["0.weight"])


def exported_ema():
    loop = Loop(Accelerator, "exported")
    accelerator = loop.accelerator
    ema = accelerator.prepare(make_model().requires_grad_(False))
    loop.epoch(0)
    weight = ema[0].weight.data.fill_(launched_rank())
    accelerator.save_model(ema, "exported", safe_serialization=False)
    seen = [accelerator.get_state_dict(model=ema)["0.weight"]]
    seen.append(torch.load("exported/pytorch_model.bin")["0.weight"])
    with accelerator.averaged():
        seen.append(weight.clone())
        if accelerator.is_main_process:
            accelerator.save_model(ema, "exported/alone")
    seen.append(weight.clone())
    accelerator.free_memory()
    record("exported_ema", means=[t.mean().item() for t in (*seen, weight)])


def first_job():
    exported_ema()
    registered_ema()
    for name, kind in ("sgd_ddp", accelerate.Accelerator), ("sgd", Accelerator):
        Loop(kind, name, sgd=True).run(range(4)).record(name)
    Loop(Accelerator, "sgd_control", sgd=True, join=NO_EXCHANGE).run(range(4)).record("sgd_control")
    Loop(accelerate.Accelerator, "ddp").run(range(4), save="ddp/{}").record("ddp")
    loop = Loop(Accelerator, "whole", log_with="tensorboard")
    loop.accelerator.init_trackers("events")
    loop.run(range(4), save="whole/{}").record("whole")
    for tracker in loop.accelerator.trackers:
        tracker.finish()
    loop.accelerator.trackers = []
    export(loop)
    loop.accelerator.load_state("ddp/1")
    loaded = weights(loop.model)
    loop.run([2, 3]).record("from_ddp", loaded=loaded)
    for name, arguments in ("from_ddp_fresh", PAIRS), ("from_ddp_control", NO_EXCHANGE):
        loop = Loop(Accelerator, name, join=arguments)
        loop.accelerator.load_state("ddp/1")
        loop.run([2, 3]).record(name)

    Path("same").mkdir(exist_ok=True)
    Path("same/notes.txt").write_text("mine")
    Loop(Accelerator, "same").run(range(2), save="same")
    loop = Loop(Accelerator, "same")
    loop.accelerator.load_state("same")
    loop.run([2]).record("same")
    Loop(accelerate.Accelerator, "same").run([0], save="same").accelerator.wait_for_everyone()
    loop.accelerator.load_state("same")
    record("overwritten", end=weights(loop.model))

    for exchange in "neighbors", "mean":
        keys = {"parts": 2, "exchange": exchange}
        Loop(Accelerator, exchange, join=keys).run(range(4), save=exchange + "/{}").record(exchange)
        loop = Loop(Accelerator, f"{exchange}_resumed", join=keys)
        loop.accelerator.load_state(f"{exchange}/1")
        loop.run([2, 3]).record(f"{exchange}_resumed")

    for name, arguments in ("bare", None), ("named", {"exchange": "mean"}):
        Loop(Accelerator, name, join=arguments).run([0]).record(name)

    usual_ending(True)
    usual_ending(False)
    overflow()
    several_models()
    misuse()
    record(
        "refusals",
        patience=refusal(lambda: Accelerator(join={"patience": 1.5})),
        fsdp=refusal(lambda: Accelerator(fsdp_plugin=accelerate.FullyShardedDataParallelPlugin())),
        folder=refusal(lambda: loop.accelerator.load_state("nowhere")),
    )

    loop = Loop(Accelerator, "killed", numbered=True).run(range(2), save="")
    loop.accelerator.register_save_state_pre_hook(lambda *_: die_on_rank_1())
    loop.run([2], save="")


def second_job():
    loop = Loop(Accelerator, "killed", numbered=True, cpu=True)
    loop.accelerator.load_state()
    loop.run(range(loop.accelerator.save_iteration, 4), save="").record("resumed")
    example = run_example("accelerate_loop.py")  # it destroys the process group
    record("example", accuracy=example["correct"].float().mean(), end=weights(example["model"]))


if __name__ == "__main__":
    gc.freeze()  # the collector would scan all that was imported in each call of `join`
    {"first": first_job, "second": second_job}[sys.argv[1]]()
