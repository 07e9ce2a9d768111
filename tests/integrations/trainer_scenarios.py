"""The jobs of test_transformers.py, and the training that all its scenarios vary."""

import gc
import math
import signal
import sys
from unittest import mock

import torch
import transformers
from transformers import GPT2Config, GPT2LMHeadModel, TrainerCallback, TrainingArguments

from decentral.launcher import launched_rank
from tests.integrations.comparisons import NO_EXCHANGE, PAIRS
from tests.integrations.hugging_face import die_on_rank_1, record, refusal, run_example, weights


def make_model(vocabulary=32, width=16):
    torch.manual_seed(0)
    return GPT2LMHeadModel(
        GPT2Config(
            vocab_size=vocabulary, n_positions=64, n_embd=width, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
        )
    )


def make_data():
    """Return rows that count. They have different numbers of labels, so the scaling of the loss matters."""
    rows = (torch.arange(96)[:, None] * 7 + torch.arange(8)) % 32
    return [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(8) > 2 + k % 6, -100)} for k, row in enumerate(rows)
    ]


def make_arguments(folder, **changes):
    usual = {
        "max_steps": 16,
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2,
        "learning_rate": 1e-2,
        "logging_steps": 4,
        "eval_strategy": "steps",
        "save_steps": 4,
        "dataloader_pin_memory": False,
        "disable_tqdm": True,
    }
    return TrainingArguments(folder, **usual | changes)


def make_trainer(kind, folder, keywords=None, **changes):
    """Return a trainer that notes its training batches in `seen`, and the weights after each step in `own`."""
    data = make_data()
    keywords = {"model": make_model()} | (keywords or {})
    if kind is not transformers.Trainer:
        keywords.setdefault("join", PAIRS)
    trainer = kind(args=make_arguments(folder, **changes), train_dataset=data[:80], eval_dataset=data[80:], **keywords)
    trainer.seen, trainer.own = [], {}

    def note_batch(model, _, inputs):
        if model.training:
            trainer.seen.append(inputs["input_ids"])

    class NoteWeights(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            trainer.own[state.global_step] = weights(model)

    trainer.model.register_forward_pre_hook(note_batch, with_kwargs=True)
    trainer.add_callback(NoteWeights())
    return trainer


def train(scenario, trainer, resume=None, **more):
    trainer.train(resume_from_checkpoint=resume)
    record(
        scenario,
        seen=trainer.seen,
        own=trainer.own,
        end=weights(trainer.model),
        state=trainer.state,
        wrapper=type(trainer.model_wrapped).__name__,
        **{name: get() for name, get in more.items()},
    )


def collate_by_rank(rows):
    """Give each rank four tokens of its own, so that neither can learn the other's data."""
    batch = transformers.default_data_collator(rows)
    tokens = batch["input_ids"] % 4 + 4 * launched_rank()
    return {"input_ids": tokens, "labels": tokens.masked_fill(batch["labels"] < 0, -100)}


def unequal_data(name, kind, **keywords):
    keywords["data_collator"] = collate_by_rank
    changes = {"use_cpu": True, "save_steps": 8}
    train(f"sgd_{name}", make_trainer(kind, f"sgd_{name}", keywords, optim="sgd", **changes))
    train(f"adam_{name}", make_trainer(kind, f"adam_{name}", keywords, **changes))
    if name != "control":
        unclipped = make_trainer(
            kind, f"unclipped_{name}", keywords, optim="sgd", max_grad_norm=0, max_steps=4, use_cpu=True
        )
        train(f"unclipped_{name}", unclipped)
    if name != "ddp":
        trainer = make_trainer(kind, f"from_ddp_{name}", keywords, **changes)
        train(f"from_ddp_{name}", trainer, resume="adam_ddp/checkpoint-8")


def stop_early(kind):
    """The metric is best at the second evaluation on rank 0, and improves for ever on rank 1."""
    scores = iter([[3, 1, 2, 2, 2, 2, 2, 2], [8, 7, 6, 5, 4, 3, 2, 1]][launched_rank()])
    keywords = {
        "compute_metrics": lambda _: {"score": next(scores)},
        "callbacks": [transformers.EarlyStoppingCallback(2)],
    }
    best = {"load_best_model_at_end": True, "metric_for_best_model": "score", "greater_is_better": False}
    train("early", make_trainer(kind, "early", keywords, eval_steps=2, save_steps=2, save_total_limit=2, **best))


def overflow(kind, scenario, **changes):
    """One gradient of rank 1 is infinite in the third step."""
    trainer = make_trainer(kind, scenario, max_steps=6, save_strategy="no", **changes)
    scaler = trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    trainer.model.transformer.ln_f.bias.register_hook(
        lambda gradient: gradient * math.inf if (launched_rank(), trainer.state.global_step) == (1, 2) else gradient
    )
    train(scenario, trainer, scale=scaler.get_scale, schedule=lambda: trainer.lr_scheduler.last_epoch)


class ExportOnSave(transformers.TrainerCallback):
    """Exports the model on rank 0 alone, as scripts for DDP do."""

    def __init__(self, trainer):
        self.trainer = trainer

    def on_save(self, args, state, control, model, **kwargs):
        if state.is_world_process_zero:
            model.save_pretrained(f"{args.output_dir}/by-model-{state.global_step}")
            self.trainer.save_model(f"{args.output_dir}/by-trainer-{state.global_step}")


def own_saving(kind):
    from decentral.torch.loop import peers

    class Exporting(kind):
        def save_model(self, output_dir=None, _internal_call=False):
            self.exported.append(weights(self.model))

    class Calibrate(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 2:
                trainer.save_model()

        def on_evaluate(self, args, state, control, model, **_):
            model.temperature.data.fill_(7)

    trainer = make_trainer(Exporting, "own_saving", {"callbacks": [Calibrate()]}, max_steps=4)
    trainer.model.temperature = torch.nn.Parameter(torch.ones(1))
    trainer.exported = []
    with mock.patch.object(peers, "MeanInPlace", wraps=peers.MeanInPlace) as mean:
        train("own_saving", trainer, exported=lambda: trainer.exported, means=lambda: mean.call_count)


def terminated(kind):
    """Only rank 1 has noticed SIGTERM when the third step ends."""

    class Terminate(TrainerCallback):
        def on_optimizer_step(self, args, state, control, **_):
            if (launched_rank(), state.global_step) == (1, 2):
                with mock.patch("threading.Timer", lambda _, function: mock.Mock(start=function)):
                    signal.raise_signal(signal.SIGTERM)

    make_trainer(kind, "terminated", {"callbacks": [Terminate()]}, enable_jit_checkpoint=True).train()


def first_job():
    from decentral.integrations.transformers import PeersMixin, Seq2SeqTrainer, Trainer

    train("ddp", make_trainer(transformers.Trainer, "ddp", use_cpu=True))
    trainer = make_trainer(Trainer, "whole", report_to="tensorboard")
    trainer.add_callback(ExportOnSave(trainer))
    train("whole", trainer)
    trainer.save_model("whole/final")
    trainer.args.output_dir = "again"
    train("again", trainer)
    unequal_data("ddp", transformers.Trainer)
    unequal_data("ours", Trainer)
    unequal_data("control", Trainer, join=NO_EXCHANGE)
    for exchange in "neighbors", "mean":
        keys = {"join": {"parts": 3, "exchange": exchange}, "data_collator": collate_by_rank}
        for name, resume in (exchange, None), (f"{exchange}_resumed", f"{exchange}/checkpoint-8"):
            train(name, make_trainer(Trainer, name, keys, save_steps=8), resume=resume)
    stop_early(Trainer)
    own_saving(Trainer)
    overflow(Trainer, "overflow", optim="adamw_torch")
    overflow(Trainer, "overflow_fused", optim="adamw_torch_fused", max_grad_norm=0)

    keywords = {"model": None, "model_init": lambda: make_model(), "join": PAIRS | {"every": 2, "delay": True}}
    trainer = make_trainer(Trainer, "model_init", keywords)
    train("model_init", trainer, every=lambda: trainer.peers.every, joined=lambda: trainer.peers.model is trainer.model)
    arguments = transformers.Seq2SeqTrainingArguments("seq2seq", max_steps=2, use_cpu=True, disable_tqdm=True)
    trainer = Seq2SeqTrainer(make_model(), arguments, train_dataset=make_data())
    trainer.train()
    exchange = trainer.peers._training.choice.experiment.algorithm["exchange"]
    record("seq2seq", steps=trainer.peers.steps, end=weights(trainer.model), exchange=exchange)

    record(
        "refusals",
        patience=refusal(lambda: make_trainer(Trainer, "refused", {"join": {"patience": 1.5}})),
        on_loss=refusal(lambda: make_trainer(Trainer, "refused", {"join": {"on_loss": "continue"}})),
        fsdp=refusal(lambda: make_trainer(Trainer, "refused", fsdp=True)),
        checkpoint=refusal(lambda: make_trainer(Trainer, "refused").train(resume_from_checkpoint=True)),
    )

    if launched_rank() == 0:
        make_model(vocabulary=3072, width=64).save_pretrained("tiny")
        transformers.ByT5Tokenizer().save_pretrained("tiny")
    torch.distributed.barrier()
    for name, *arguments in ["hf_trainer.py"], ["lora.py", "--model", "tiny", "--steps", "10"]:
        trainer = run_example(name, *arguments)["trainer"]
        trained = {name: p.detach() for name, p in trainer.model.named_parameters() if p.requires_grad}
        record(name, state=trainer.state, trained=trained)

    class Dying(transformers.Trainer):
        def _save_rng_state(self, output_dir):
            if self.state.global_step == 12:
                torch.distributed.barrier()  # rank 0 has written the model and the optimizer, and goes on
                die_on_rank_1()
            super()._save_rng_state(output_dir)

    class Killed(PeersMixin, Dying):
        pass

    make_trainer(Killed, "killed", save_total_limit=1).train()


def second_job():
    early = make_arguments("too_early")
    from decentral.integrations.transformers import Trainer

    record("too_early", message=refusal(lambda: Trainer(make_model(), early, eval_dataset=make_data())))
    train("resumed", make_trainer(Trainer, "killed", save_total_limit=1), resume=True)
    terminated(Trainer)


if __name__ == "__main__":
    gc.freeze()  # the collector would scan all that was imported in each call of `train`
    {"first": first_job, "second": second_job}[sys.argv[1]]()
