"""`compress` beside plain DDP. test_compress.py runs this under torchrun, on four ranks and on groups of two and three."""

import copy
import gc
import os
import pickle
import sys
import warnings
import weakref
from unittest import mock

sys.modules["mpi4py"] = None
RANK = int(os.environ["RANK"])
if RANK == 1:  # This rank stands for another processor.
    os.environ.update(ATEN_CPU_CAPABILITY="default", DECENTRAL_KERNELS="numpy")

import pytest  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from decentral.compressors.eden import OMEGA  # noqa: E402
from decentral.errors import ConfigError, RunWarning  # noqa: E402
from decentral.torch import CompressionState, compress, compression_hook  # noqa: E402
from decentral.torch.ddp import quantized_mean  # noqa: E402
from tests.all_cases import repetitions  # noqa: E402


class Network(nn.Module):
    def __init__(self, sparse=False):
        super().__init__()
        self.embedding = nn.Embedding(50, 48, sparse=sparse)
        self.convolution = nn.Conv2d(12, 24, 2)
        self.hidden = nn.Linear(24, 70)
        self.optional = nn.Linear(70, 70)
        self.head = nn.Linear(70, 13)

    def forward(self, tokens, skip=False):
        x = self.convolution(self.embedding(tokens).reshape(-1, 12, 2, 2)).flatten(1).tanh()
        x = self.hidden(x).tanh()
        return self.head(x if skip else x + self.optional(x).tanh())


def network(**keys):
    torch.manual_seed(0)
    return Network(**keys)


def wrapped(group, model=None, **options):
    model = network() if model is None else copy.deepcopy(model)
    return DistributedDataParallel(model, process_group=group, bucket_cap_mb=0.005, **options)


def loss_of(model, step, rank=RANK, **keys):
    """Each rank has ten tokens of its own, and none has the last ten."""
    tokens = 10 * rank + torch.randint(10, (32,), generator=torch.Generator().manual_seed(step))
    return nn.functional.cross_entropy(model(tokens, **keys).float(), tokens % 13)


def assert_same_bits(tensors, group):
    own = torch.cat([t.detach().to_dense().flatten().double() for t in tensors])
    first = own.clone()
    dist.broadcast(first, 0, group)
    assert torch.equal(own, first)


def assert_like_ddp(ours, plain, group, bits=4):
    """Two quantizations add 2ω to the squared error if the ranks' gradients are orthogonal. The limit is twice that."""
    assert_same_bits([p.grad for p in ours.parameters() if p.grad is not None], group)
    for (name, p), q in zip(ours.named_parameters(), plain.parameters(), strict=True):
        assert (p.grad is None) == (q.grad is None), name
        if p.grad is not None:
            found = p.grad.to_dense().double()
            wanted = q.grad.to_dense().double()
            limit = 4 * OMEGA[bits] if p.ndim > 1 else max(4 * torch.finfo(p.dtype).eps, 1e-6) ** 2
            assert (found - wanted).square().sum() <= limit * wanted.square().sum(), name


def compare(group, model=None, bits=4, backward=lambda model, step: loss_of(model, step).backward(), **options):
    ours = compress(wrapped(group, model, **options), bits)
    plain = wrapped(group, model, **options)
    for step in range(3):  # DDP forms its buckets after the first step.
        for one in (ours, plain):
            one.zero_grad()
            backward(one, step)
        assert_like_ddp(ours, plain, group, bits)
    return ours


def gradients_and_bytes(group):
    for bits in (1, 2, 3, 4):
        ours = compare(group, bits=bits)
        assert not ours.module.embedding.weight.grad[40:].any()
        state = ours.compression_state
        assert bits < 32 * state.bytes_sent / state.bytes_uncompressed < bits + 3  # norms, biases and padding


def types_and_layouts(group):
    for dtype in (torch.float16, torch.bfloat16, torch.float64):
        compare(group, network().to(dtype))
    compare(group, network().to(memory_format=torch.channels_last), gradient_as_bucket_view=True)
    compare(group, network(sparse=True))
    compare(group, static_graph=True)
    transposed = network()
    transposed.embedding.weight.data = transposed.embedding.weight.data.T.contiguous().T
    assert not compare(group, transposed).module.embedding.weight.grad[40:].any()


def an_isolated_small_entry(group):
    def backward(model, step):
        weights = torch.randn(40, 40, generator=torch.Generator().manual_seed(10 * step + RANK))
        (model(torch.eye(41)) * torch.block_diag(weights, torch.tensor(1e-6))).sum().backward()

    compare(group, nn.Linear(41, 41), backward=backward)


def accumulation(group):
    def backward(model, step):
        with model.no_sync():
            loss_of(model, step + 100).backward()
        loss_of(model, step).backward()

    ours = compare(group, backward=backward, find_unused_parameters=True)
    once = compare(group, find_unused_parameters=True)
    assert ours.compression_state.bytes_sent == once.compression_state.bytes_sent


def unused_parameters(group):
    def backward(model, step):
        loss_of(model, step, skip=RANK > 0 or step == 1).backward()

    compare(group, backward=backward, find_unused_parameters=True)


def an_overflow_on_one_rank(group):
    for value in (float("inf"), float("nan")):
        model = compress(wrapped(group))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        weight = model.module.hidden.weight
        for step in range(3):
            before = weight.detach().clone()
            overflow = weight[3, 5] * value if step == RANK == 1 else 0
            optimizer.zero_grad()
            scaler.scale(loss_of(model, step) + overflow).backward()
            scaler.step(optimizer)
            scaler.update()
            assert torch.equal(weight, before) == (step == 1)
        assert scaler.get_scale() == 512


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, step).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()


def loss_on_all_data(model, group):
    return sum(loss_of(getattr(model, "module", model), 999, rank).item() for rank in range(group.size()))


def optimizers(group):
    for kind, rate in ((torch.optim.SGD, 0.2), (torch.optim.AdamW, 1e-3), (torch.optim.Adagrad, 4e-3)):
        models = compress(wrapped(group)), wrapped(group), network()
        for model in models:
            train(model, kind(model.parameters(), rate), range(20))
        ours, plain, alone = (loss_on_all_data(model, group) for model in models)
        assert abs(ours / plain - 1) < 0.03 < (alone / plain - 1) / 2, (kind, ours, plain, alone)


def uneven_inputs(group):
    models = compress(wrapped(group)), wrapped(group)
    for model in models:
        with model.join():
            train(model, torch.optim.SGD(model.parameters(), 0.2), range(3 + 2 * RANK))
    assert_same_bits(models[0].parameters(), group)
    start = network().hidden.weight
    ours, plain = (model.module.hidden.weight - start for model in models)
    assert (ours - plain).square().sum() < 4 * OMEGA[4] * plain.square().sum()


def resume(group):
    """With find_unused_parameters, DDP has the same buckets in all steps."""
    model = compress(wrapped(group, find_unused_parameters=True), 2)
    train(model, torch.optim.SGD(model.parameters(), 0.2), range(3))
    resumed = wrapped(group, find_unused_parameters=True)
    resumed.load_state_dict(model.state_dict())
    resumed.register_comm_hook(CompressionState(2, group), compression_hook)
    for one in (model, resumed):
        train(one, torch.optim.SGD(one.parameters(), 0.2), range(3, 6))
    assert all(map(torch.equal, model.parameters(), resumed.parameters()))


def refusals(group):
    with pytest.raises(ConfigError, match="bits = 8: give an integer from 1 to 4"):
        compress(wrapped(group), 8)
    with pytest.raises(ConfigError, match="got a Network, and needs a model under DistributedDataParallel"):
        compress(network())
    with pytest.raises(ConfigError, match="bits = 4 on one rank and 2 on another"):
        compress(wrapped(group), 4 if RANK else 2)
    with pytest.raises(ConfigError, match="skip_all_reduce_unused_params"):
        compress(wrapped(group, skip_all_reduce_unused_params=True))
    with pytest.raises(ConfigError, match=r'the nearest is "hidden\.weight"'):
        compress(wrapped(group), exclude=["hiden.weight"])
    with pytest.raises(ConfigError, match="exclude has a Parameter"):
        compress(wrapped(group), exclude=network().parameters())
    with pytest.raises(ConfigError, match="exclude selects other parameters"):
        compress(wrapped(group), exclude="head" if RANK else "hidden")
    model = compress(wrapped(group))
    with pytest.raises(ConfigError, match="another communication hook"):
        compress(model)
    with pytest.raises(ConfigError, match="divide_by_initial_world_size"), model.join(False):
        loss_of(model, 0).backward()


def by_hand(model):
    model.register_comm_hook(CompressionState(), compression_hook)
    return model


def error_of(ours, plain):
    assert_same_bits([p.grad for p in ours.parameters()], None)
    return ((ours.module.weight.grad - plain.module.weight.grad).norm() / plain.module.weight.grad.norm()).item()


def accumulation_without_no_sync():
    """It begins after ordinary steps, which zero the gradients between the forward and the backward pass."""
    for register, in_place, dtype in (compress, False, torch.float32), (by_hand, True, torch.bfloat16):
        layer = nn.Linear(64, 64).to(dtype)
        models = register(wrapped(None, layer, gradient_as_bucket_view=in_place)), wrapped(None, layer)
        torch.manual_seed(RANK)
        errors = []
        for passes in 1, 1, 1, 1, 30, 30, 1:
            batches = torch.randn(passes, 2, 8, 64, dtype=dtype)
            for model in models:
                for number, (x, y) in enumerate(batches):
                    loss = (model(x) * y).sum()
                    if number == 0:
                        model.zero_grad(set_to_none=not in_place)
                    loss.backward()
            errors.append(error_of(*models))
        if in_place:  # Only every 31st pass is checked.
            assert errors.pop(4) > 2 * errors[0]
        assert max(errors) < 1.2 * errors[0], errors


def accumulation_with_unused_parameters_and_an_overflow():
    def backward(model, step):
        for number in range(12):
            overflow = model.module.hidden.weight[3, 5] * float("inf") if step == 1 and number == 5 else 0
            (loss_of(model, number, skip=(RANK + number) % 3 == 0) + overflow).backward()
        if step == 1:
            assert not model.module.hidden.weight.grad.isfinite().all()
            model.zero_grad()
            loss_of(model, 0).backward()

    ours = compare(None, backward=backward, find_unused_parameters=True)
    assert not ours.module.embedding.weight.grad[40:].any()


def masks():
    """The hook exists from the start, and begins to prune after the first checks."""
    wanted = torch.rand(24, 12, 2, 2, generator=torch.Generator().manual_seed(0)) < 0.3
    mask = torch.ones_like(wanted)
    models = compress(wrapped(None)), wrapped(None)
    for model in models:
        model.module.convolution.weight.register_hook(lambda gradient: gradient * mask)
    for step in range(8):
        if step == 5:
            mask.copy_(wanted)
        for model in models:
            model.zero_grad()
            for number in range(1 + step // 6):
                loss_of(model, step + number).backward()
        assert_like_ddp(*models, None)
        assert torch.equal(models[0].module.convolution.weight.grad != 0, mask)

    pruned = network().to(memory_format=torch.channels_last)
    layer = pruned.convolution
    layer.weight.data *= mask
    layer.forward = lambda x: nn.functional.conv2d(x, layer.weight * mask, layer.bias)
    model = compress(DistributedDataParallel(pruned))
    train(model, torch.optim.AdamW(model.parameters()), range(3))
    assert torch.equal(layer.weight != 0, mask)


def a_mask_of_one_rank_hides_nothing_of_the_others():
    mask = torch.rand(70, 24, generator=torch.Generator().manual_seed(0)) < 0.3
    models = compress(wrapped(None)), wrapped(None)
    for step in range(33):
        for model in models:
            if step == 4 and RANK == 0:
                model.module.hidden.weight.register_hook(lambda gradient: gradient * mask)
            model.zero_grad()
            loss_of(model, step).backward()
    assert_like_ddp(*models, None)


def the_zeros_of_relu_are_no_mask():
    layers = nn.Sequential(nn.ReLU(), nn.Linear(40, 40), nn.ReLU(), nn.Linear(40, 40), nn.ReLU())
    nn.init.eye_(layers[1].weight)
    model = compress(wrapped(None, layers))
    for _ in range(3):
        model.zero_grad(set_to_none=False)
        model(torch.randn(3, 40)).sum().backward()
    assert not any(history.agreed for history in model.compression_state._histories.values())


def a_static_graph_with_several_buckets():
    mixed = network()
    mixed.head.double().register_forward_pre_hook(lambda _, inputs: inputs[0].double())
    compare(None, mixed, static_graph=True)
    models = by_hand(wrapped(None, mixed, static_graph=True)), wrapped(None, mixed)
    for model in models:
        loss_of(model, 0).backward()
    assert_like_ddp(*models, None)


def copies():
    model = compress(wrapped(None), 2, exclude=["head"])
    loss_of(model, 0).backward()
    saved = pickle.dumps(model)
    for other in copy.deepcopy(model), pickle.loads(saved), compress(pickle.loads(saved), 2, exclude=["head"]):
        loss_of(other, 0).backward()
        assert all(torch.equal(p.grad, q.grad) for p, q in zip(model.parameters(), other.parameters(), strict=True))
    weight = weakref.ref(model.module.hidden.weight)
    del model
    gc.collect()
    assert weight() is None


def compiled():
    def compile_model(model):
        return torch.compile(model, backend="aot_eager")

    plain = wrapped(None)
    outside = compress(compile_model(DistributedDataParallel(network())))
    inside = compress(DistributedDataParallel(compile_model(network())), exclude=["head"])
    copied = compile_model(copy.deepcopy(compress(DistributedDataParallel(network()))))
    for model in outside, inside, copied:
        for step in range(3):
            for one in model, plain:
                one.zero_grad()
                loss_of(one, step).backward()
            assert_like_ddp(model, plain, None)
        assert 0 < model.compression_state.bytes_sent < model.compression_state.bytes_uncompressed / 3


def a_large_bucket_is_cut():
    decode = mock.patch.object(quantized_mean, "_decode", wraps=quantized_mean._decode)
    with mock.patch.object(quantized_mean, "PIECE", 900), decode as spy:
        compare(None)
    assert max(call.kwargs["out"].numel() for call in spy.call_args_list) == 5120  # 70 × 70, padded


def several_nodes():
    for hosts in ["abba", "abcb", "aabb", "abaa"][: repetitions(2, 4)]:
        with mock.patch("socket.gethostname", return_value=hosts[RANK]):
            compare(None, network().bfloat16())
            an_overflow_on_one_rank(None)
            uneven_inputs(None)
            masks()
            model = compress(wrapped(None, nn.Linear(512, 512)))
            with mock.patch.object(dist, "all_to_all_single", wraps=dist.all_to_all_single) as spy:
                model(torch.randn(4, 512)).square().sum().backward()
        sent = 0
        for call in spy.call_args_list:
            _, outgoing, _, rows = call.args
            sent += sum(
                part.nbytes for part, host in zip(outgoing.split(rows), hosts, strict=True) if host != hosts[RANK]
            )
        assert sent == model.compression_state.bytes_sent
        total = torch.tensor(sent)
        dist.all_reduce(total)
        crossings = 2 * (len(set(hosts)) - 1)
        assert 4.125 < 8 * total / (crossings * 512**2) < 4.4


def sharded_with_mixed_precision_and_a_factor():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
    policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.bfloat16)
    ours = fully_shard(network(), mesh=mesh["shard"], mp_policy=policy)
    compress(ours, process_group=mesh["node"].get_group(), exclude=["head"])
    plain = fully_shard(network(), mesh=mesh, mp_policy=policy)
    with mock.patch("decentral.torch.gpus.keep_for_current_stream") as keep:
        for model in ours, plain:
            model.set_gradient_divide_factor(2.0)
            loss_of(model, 0).backward()
    assert keep.call_args.args[0].dtype == torch.bfloat16
    assert torch.equal(ours.head.weight.grad.to_local(), plain.head.weight.grad.to_local())
    found = ours.hidden.weight.grad.to_local()
    wanted = plain.hidden.weight.grad.to_local()
    assert 0 < (found - wanted).square().sum() < 4 * OMEGA[4] * wanted.square().sum()


def sharded_with_several_gradient_types():
    """FSDP2 groups the gradients by type in its buffer, so that the hidden weight comes last."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    if torch.__version__ < "2.16":  # In PyTorch 2.13, all gradients of a unit have one type.
        return

    def sharded(mesh):
        model = network()
        model.hidden.weight.grad_dtype = torch.bfloat16
        return fully_shard(model, mesh=mesh, mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
    ours = compress(sharded(mesh["shard"]), process_group=mesh["node"].get_group(), exclude=["head"])
    plain = sharded(mesh)
    for model in ours, plain:
        loss_of(model, 0).backward()
    for name in "head.weight", "head.bias", "optional.bias":
        found = ours.get_parameter(name).grad.full_tensor()
        wanted = plain.get_parameter(name).grad.full_tensor()
        torch.testing.assert_close(found, wanted)
    assert ours.compression_state.bytes_sent < ours.compression_state.bytes_uncompressed / 2


def two_sharded_nodes():
    """Against FSDP2's own hybrid sharding. The head has an uneven shard, a bias is frozen, and a layer is once unused."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    def sharded(mesh):
        model = network()
        model.hidden.bias.requires_grad_(False)
        fully_shard(model.embedding, mesh=mesh)
        return fully_shard(model, mesh=mesh)

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
    ours = compress(sharded(mesh["shard"]), process_group=mesh["node"].get_group())
    plain = sharded(mesh)
    for skip in (False, True):
        gathered = []
        for model in (ours, plain):
            model.zero_grad()
            loss_of(model, 0, skip=skip).backward()
            gathered.append(network())
            for whole, p in zip(gathered[-1].parameters(), model.parameters(), strict=True):
                whole.grad = None if p.grad is None else p.grad.full_tensor()
        assert_like_ddp(*gathered, group=None)
        assert skip or ours.compression_state.bytes_sent < ours.compression_state.bytes_uncompressed / 3
    for model, group in (plain, mesh["node"].get_group()), (ours, mesh["shard"].get_group()), (ours, None):
        with pytest.raises(ConfigError, match="shard within a node"):
            compress(model, process_group=group)


SCENARIOS = [
    gradients_and_bytes,
    types_and_layouts,
    an_isolated_small_entry,
    accumulation,
    unused_parameters,
    an_overflow_on_one_rank,
    optimizers,
    uneven_inputs,
    resume,
    refusals,
]
ON_ALL_RANKS = [
    accumulation_without_no_sync,
    accumulation_with_unused_parameters_and_an_overflow,
    masks,
    a_mask_of_one_rank_hides_nothing_of_the_others,
    the_zeros_of_relu_are_no_mask,
    a_static_graph_with_several_buckets,
    copies,
    compiled,
    a_large_bucket_is_cut,
    several_nodes,
    sharded_with_mixed_precision_and_a_factor,
    sharded_with_several_gradient_types,
    two_sharded_nodes,
]

if __name__ == "__main__":
    warnings.simplefilter("error", RunWarning)
    dist.init_process_group("gloo")
    for size in map(int, sys.argv[1:]):
        group = dist.new_group(list(range(size)))
        if size > RANK:
            for scenario in SCENARIOS:
                scenario(group)
        dist.barrier()
        if RANK == 0:
            print(f"passed on {size} ranks", flush=True)
    for scenario in ON_ALL_RANKS:
        scenario()
    dist.destroy_process_group()
