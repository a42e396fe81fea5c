"""Import this first to make MindFormers 2.0 importable without hyper-parallel, which is not on PyPI.

Only PyNative models use that package, but 2.0 imports the one for DeepSeek-V4 unconditionally. This replaces that
model's module with an empty one. The trainer and its callbacks are unchanged.
"""

import sys
from types import ModuleType

_module = ModuleType("mindformers.models.deepseek4.modeling_deepseek_v4_pynative")
vars(_module)["PyNativeDeepseekV4ForCausalLM"] = None
sys.modules[_module.__name__] = _module
