"""Losses and accumulated gradients of Transformers' models equal those of one padded batch."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import decentral
from tests.tasks import jobs

transformers = pytest.importorskip("transformers", reason="Transformers is not installed")


def causal():
    sizes = {"n_embd": 8, "n_layer": 1, "n_head": 2, "resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
    config = transformers.GPT2Config(vocab_size=11, n_positions=16, bos_token_id=0, eos_token_id=0, **sizes)
    return transformers.GPT2LMHeadModel(config)


def masked():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=11, hidden_dropout_prob=0, attention_probs_dropout_prob=0, **sizes)
    return transformers.BertForMaskedLM(config)


def sequence_to_sequence():
    sizes = {"d_model": 8, "d_ff": 8, "d_kv": 4, "num_layers": 1, "num_heads": 2, "dropout_rate": 0}
    return transformers.T5ForConditionalGeneration(
        transformers.T5Config(vocab_size=11, decoder_start_token_id=0, **sizes)
    )


def pad(texts):
    labels = torch.nn.utils.rnn.pad_sequence(texts, batch_first=True, padding_value=-100)
    return {"input_ids": labels.clamp(min=0), "attention_mask": (labels >= 0).long(), "labels": labels}


@pytest.mark.parametrize("make", [causal, masked, sequence_to_sequence])
def test_micro_batches_and_perplexity_count_tokens(make):
    torch.manual_seed(0)
    texts = [torch.randint(1, 11, (2 + 5 * i % 13,)) for i in range(11)]
    model = make()
    task = decentral.torch.Task(model, texts, test=texts, collate_fn=pad)
    method = {"name": "d-psgd", "step_size": 0.2, "estimator": {"batch": 11}}
    record = {"metrics": ["test", "test_perplexity"]}
    outcome = jobs.run(task, ["problem.micro_batch=3"], algorithm=method, graph="complete:1", rounds=3, record=record)
    optimizer = torch.optim.SGD(model.train().parameters(), 0.2)
    for _ in range(3):
        optimizer.zero_grad()
        model(**pad(texts)).loss.backward()
        optimizer.step()
    torch.testing.assert_close(load_file(decentral.export(outcome)), dict(model.state_dict()))
    loss = model.eval()(**pad(texts)).loss.item()
    assert outcome.row["test_perplexity"] == pytest.approx(np.exp(loss), rel=1e-5)
