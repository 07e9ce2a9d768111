"""The global settings of a process that a library could change."""

import multiprocessing
import multiprocessing.forkserver
import signal
import sys


def of_python():
    numbers = signal.valid_signals() - {signal.SIGCHLD}  # PyTorch handles it from its first loader with workers on.
    return {
        "start method": multiprocessing.get_start_method(allow_none=True),
        "preloaded": list(multiprocessing.forkserver._forkserver._preload_modules),
        "blocked": signal.pthread_sigmask(signal.SIG_BLOCK, []),
        "handlers": {number: signal.getsignal(number) for number in numbers},
        "switch interval": sys.getswitchinterval(),
    }


def of_torch():
    import torch

    cudnn = torch.backends.cudnn
    return {
        "threads": torch.get_num_threads(),
        "dtype": torch.get_default_dtype(),
        "device": torch.get_default_device(),
        "gradients": torch.is_grad_enabled(),
        "deterministic": torch.are_deterministic_algorithms_enabled(),
        "matmul": torch.get_float32_matmul_precision(),
        "cudnn": (cudnn.enabled, cudnn.benchmark, cudnn.deterministic),
        "tf32": (cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision),
        "sharing": torch.multiprocessing.get_sharing_strategy(),
        "seed": torch.initial_seed(),
        "clipping": (torch.nn.utils.clip_grad_norm_, torch.nn.utils.get_total_norm),
        "scaler": dict(vars(torch.amp.GradScaler)),
    }
