"""Export to and import from torch.distributed.checkpoint (DCP) directories, without torch."""
