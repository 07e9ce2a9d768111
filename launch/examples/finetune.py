"""A pretrained GPT-2 of 82 million parameters reads Shakespeare: two ranks, each with half of the plays, share what they learn.

pip install -e ".[openmpi,transformers]"
decentral data fetch shakespeare
decentral launch -n 2 launch/examples/finetune.py        # a minute on two cores, after a download of 330 MB
"""

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import decentral
from decentral.data import obtain

NAME, TOKENS, STEPS = "distilbert/distilgpt2", 64, 20
model, words = AutoModelForCausalLM.from_pretrained(NAME), AutoTokenizer.from_pretrained(NAME)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
peers = decentral.torch.join(model, optimizer)

plays = obtain("shakespeare", print).X.tobytes().decode("cp1252")
test, plays = plays[-100_000:], plays[:-100_000]
own = plays[peers.rank * len(plays) // peers.ranks : (peers.rank + 1) * len(plays) // peers.ranks]


def rows(text: str, places: list[int]) -> torch.Tensor:
    return torch.tensor([words(text[at : at + 10 * TOKENS]).input_ids[:TOKENS] for at in places])


torch.manual_seed(peers.rank)
for _ in range(STEPS):
    ids = rows(own, torch.randint(len(own) - 10 * TOKENS, (2,)).tolist())
    optimizer.zero_grad()
    model(ids, labels=ids).loss.backward()
    optimizer.step()

mean = peers.average()
if peers.rank == 0:
    ids = rows(test, list(range(0, 90_000, 9000)))
    with torch.no_grad():
        before, after = (m(ids, labels=ids).loss for m in (AutoModelForCausalLM.from_pretrained(NAME), mean))
    print(f"loss on text that no rank has read: {before:.2f} before, {after:.2f} after {STEPS} steps")
