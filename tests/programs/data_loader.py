"""Reads batches from PyTorch's DataLoader for ever, and checks each. Its two workers pass them through /dev/shm.

The argument is the sharing strategy: file_descriptor, which is the default, or file_system.
"""

import sys
import time

import torch
from torch.utils.data import DataLoader, Dataset

BATCH = 8


class Numbers(Dataset):
    def __len__(self):
        return 20 * BATCH

    def __getitem__(self, index):
        return torch.full((64, 64), index)


torch.multiprocessing.set_sharing_strategy(sys.argv[1])
loader = DataLoader(Numbers(), batch_size=BATCH, num_workers=2, persistent_workers=True)
while True:
    for number, batch in enumerate(loader):
        wanted = torch.arange(number * BATCH, (number + 1) * BATCH).view(-1, 1, 1).expand(-1, 64, 64)
        assert torch.equal(batch, wanted), number
        time.sleep(0.02)
    print("\nround of", number + 1, flush=True)
