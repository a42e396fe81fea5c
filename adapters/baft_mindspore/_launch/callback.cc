// Connect `watcher.h` to the callbacks that MindSpore runs before and after each kernel launch of a compiled graph.
// These are private to MindSpore: `probe.py` checks each build of this file before a job loads it.
#include "watcher.h"

#include "include/runtime/hardware_abstract/device_context/device_context.h"
#include "include/runtime/hardware_abstract/kernel_base/kernel_info.h"
#include "include/runtime/utils/runtime_conf/runtime_env.h"
#include "include/utils/anfalgo.h"

namespace {

namespace ms = mindspore;
using Tensors = std::vector<ms::kernel::KernelTensor *>;

class Kernel {
 public:
  Kernel(const ms::CNodePtr &node, const Tensors &inputs, const Tensors &outputs)
      : node_(node),
        inputs_(inputs),
        outputs_(outputs),
        info_(static_cast<const ms::device::KernelInfo *>(node->kernel_info())),
        primitive_(ms::GetCNodePrimitive(node)) {
    MS_EXCEPTION_IF_NULL(info_);
  }

  baft::Launch Describe(void *stream) const {
    baft::Launch launch;
    launch.stream = stream;
    launch.default_stream = info_->stream_id() == ms::kDefaultStreamIndex;
    if (primitive_ == nullptr) return launch;
    const std::string_view name = primitive_->name();
    if (name == "Receive") {
      launch.role = baft::Role::kReceive;
    } else if (name == "StreamSend" || name == "StreamRecv") {
      if (const auto event = primitive_->GetAttr("event_id")) {
        launch.role = name == "StreamSend" ? baft::Role::kRecordEvent : baft::Role::kWaitEvent;
        launch.event = event->ToString();
      }
    }
    return launch;
  }

  template <typename Test>
  bool AnyInput(const Test &test) const {
    return AnyOf(inputs_, test);
  }

  template <typename Test>
  bool AnyOutput(const Test &test) const {
    return AnyOf(outputs_, test);
  }

  // Return whether the kernel has any sign of a memory side effect. No single sign is complete: Adam has no aliased
  // outputs, and a fused kernel has no signature. A false positive only makes the barrier earlier.
  bool Mutates() const {
    if (primitive_ != nullptr && !primitive_->rw_write_input_indexes().empty()) return true;
    const auto is_memory_monad = [](const auto &operand) { return ms::HasAbstractUMonad(operand.lock()); };
    const auto &operands = node_->weak_inputs();
    return !info_->out_in_ref_map().empty() || std::any_of(operands.begin(), operands.end(), is_memory_monad);
  }

  bool IsView() const {
    return primitive_ != nullptr && (ms::common::AnfAlgo::IsViewNode(node_) || ms::common::AnfAlgo::IsNopNode(node_));
  }

 private:
  template <typename Test>
  static bool AnyOf(const Tensors &tensors, const Test &test) {
    return std::any_of(tensors.begin(), tensors.end(), [&](const ms::kernel::KernelTensor *tensor) {
      const ms::device::DeviceAddress *address = tensor == nullptr ? nullptr : tensor->device_address().get();
      return address != nullptr && address->device_pointer() != nullptr &&
             test(reinterpret_cast<uintptr_t>(address->device_pointer()->ptr()), address->size());
    });
  }

  const ms::CNodePtr &node_;
  const Tensors &inputs_;
  const Tensors &outputs_;
  const ms::device::KernelInfo *info_;
  const ms::PrimitivePtr primitive_;  // null for a fused kernel
};

bool BeforeLaunch(const ms::CNodePtr &node, const Tensors &inputs, const Tensors &outputs, ms::kernel::KernelMod *,
                  void *stream, const ms::device::DeviceContext *) {
  auto &dispatcher = baft::Dispatcher::Get();
  if (dispatcher.active()) {
    try {
      const Kernel kernel(node, inputs, outputs);
      dispatcher.Before(kernel.Describe(stream), kernel);
    } catch (const std::exception &) {
      dispatcher.Fail(stream);
    }
  }
  return false;  // true would skip the kernel
}

void AfterLaunch(const ms::CNodePtr &, const Tensors &, const Tensors &, ms::kernel::KernelMod *, void *,
                 const ms::device::DeviceContext *, bool) {
  auto &dispatcher = baft::Dispatcher::Get();
  if (dispatcher.active()) dispatcher.After();
}

}  // namespace

// Register the callbacks and make MindSpore read MS_DEV_RUNTIME_CONF again. Call this once. Return 0 on success.
//
// MindSpore fixes its list of callbacks when it first needs it, so a late registration silently has no effect.
BAFT_EXPORT int baft_install() noexcept {
  using ms::device::ExecutorCallbackRegister;
  try {
    ms::common::ResetConfig(ms::runtime::kRuntimeConf);
    if (!ms::runtime::IsDisableRuntimeConfig(ms::runtime::kRuntimeHPMode) ||
        !ms::runtime::IsDisableRuntimeConfig(ms::runtime::kRuntimeGraphPipeline)) {
      return 1;
    }
    const auto always = [] { return true; };
    // Run first: a callback that skips the kernel also skips the callbacks after it.
    constexpr int kPriority = 100;
    constexpr auto kAllDevices = ms::device::DeviceType::kNone;
    ExecutorCallbackRegister<ms::device::PreLaunchKernelFunc>("baftd", BeforeLaunch, always, kAllDevices, kPriority);
    ExecutorCallbackRegister<ms::device::PostLaunchKernelFunc>("baftd", AfterLaunch, always, kAllDevices, kPriority);
    return 0;
  } catch (const std::exception &) {
    return 2;
  }
}
