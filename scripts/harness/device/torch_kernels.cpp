// The operators of the simulated PyTorch device.
//
// A compute operator runs its CPU kernel at once on the shadow of device memory and enqueues the write of its results.
// Copies and `cat` also read device memory in stream order, so a missing dependency yields wrong bytes.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/native/transformers/attention.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/DeviceGuard.h>
#include <torch/csrc/distributed/c10d/reducer_timer.hpp>
#include <torch/library.h>

#include <cstring>
#include <set>

#include "torch_device.h"

namespace simulated {
namespace {

using at::Tensor;
using c10::IValue;
using torch::jit::Stack;

c10::DispatchKey dispatch_key;
const c10::DispatchKeySet kCpu(c10::DispatchKey::CPU);

bool on_device(const Tensor& tensor) { return tensor.defined() && tensor.device().type() == device_type(); }
size_t offset_of(const Tensor& tensor) { return tensor.storage_offset() * tensor.itemsize(); }
char* shadow_data(const Tensor& tensor) { return shadow_of(block_of(tensor.storage())) + offset_of(tensor); }
char* backing_data(const Tensor& tensor) { return block_of(tensor.storage()).backing + offset_of(tensor); }

// Return the bytes from a tensor's first element to the end of its last.
size_t span_of(const Tensor& tensor) {
  return at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize());
}

// ---------------------------------------------------------------- allocation

Tensor empty(c10::IntArrayRef sizes, std::optional<c10::ScalarType> dtype, std::optional<c10::Layout>,
             std::optional<c10::Device> device, std::optional<bool> pinned, std::optional<c10::MemoryFormat> format) {
  TORCH_CHECK(!pinned.value_or(false), "Only dense CPU tensors can be pinned");
  c10::DeviceGuard guard(resolve(device.value_or(device_type())));
  return at::detail::empty_generic(sizes, device_allocator(), c10::DispatchKeySet(dispatch_key),
                                   c10::dtype_or_default(dtype), format);
}

Tensor empty_strided(c10::IntArrayRef sizes, c10::IntArrayRef strides, std::optional<c10::ScalarType> dtype,
                     std::optional<c10::Layout>, std::optional<c10::Device> device, std::optional<bool> pinned) {
  TORCH_CHECK(!pinned.value_or(false), "Only dense CPU tensors can be pinned");
  c10::DeviceGuard guard(resolve(device.value_or(device_type())));
  return at::detail::empty_strided_generic(sizes, strides, device_allocator(), c10::DispatchKeySet(dispatch_key),
                                           c10::dtype_or_default(dtype));
}

Tensor empty_like(const Tensor& tensor, c10::ScalarType dtype, c10::Device device) {
  if (tensor.is_non_overlapping_and_dense()) return empty_strided(tensor.sizes(), tensor.strides(), dtype, {}, device, {});
  return empty(tensor.sizes(), dtype, {}, device, {}, {});
}

void grow_storage(const Tensor& tensor) {
  size_t needed = offset_of(tensor) + span_of(tensor);
  if (tensor.numel() > 0 && needed > tensor.storage().nbytes()) resize(tensor.storage(), needed);
}

const Tensor& resize_(const Tensor& self, c10::IntArrayRef sizes, std::optional<c10::MemoryFormat> format) {
  if (self.sizes() != sizes) self.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  if (format) self.unsafeGetTensorImpl()->empty_tensor_restride(*format);
  grow_storage(self);
  return self;
}

Tensor& set_empty_(Tensor& self) { return self.set_(empty({0}, self.scalar_type(), {}, self.device(), {}, {})); }

// ---------------------------------------------------------------- compute

// Return a CPU tensor that views the shadow of a device tensor.
Tensor shadow_view(const Tensor& tensor) {
  size_t nbytes = tensor.storage().nbytes();
  TORCH_CHECK(tensor.numel() == 0 || offset_of(tensor) + span_of(tensor) <= nbytes,
              "illegal memory access: the tensor's storage was freed or is too small");
  c10::DataPtr data(nbytes ? shadow_of(block_of(tensor.storage())) : nullptr, c10::Device(c10::kCPU));
  c10::Storage storage(c10::Storage::use_byte_size_t(), nbytes, std::move(data), c10::GetCPUAllocator(), true);
  Tensor view = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), kCpu, tensor.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  view._set_conj(tensor.is_conj());
  view._set_neg(tensor.is_neg());
  return view;
}

// Make `values`, a CPU tensor with the same strides, the contents of a device tensor in stream order.
void store(const Tensor& tensor, const Tensor& values) {
  if (tensor.numel() == 0) return;
  auto* begin = static_cast<const char*>(values.const_data_ptr());
  std::string bytes(begin, span_of(tensor));
  if (char* shadow = shadow_data(tensor); shadow != begin) std::memcpy(shadow, begin, bytes.size());
  launch(current_stream(tensor.device()),
         [target = backing_data(tensor), bytes = std::move(bytes)] { std::memcpy(target, bytes.data(), bytes.size()); });
}

template <typename Function>
IValue map_tensors(const IValue& value, const Function& function) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(function(value.toTensor())) : value;
  if (!value.isTensorList() && !value.isOptionalTensorList()) return value;
  c10::impl::GenericList mapped(value.toList().elementType());
  for (const IValue& item : value.toListRef()) mapped.push_back(map_tensors(item, function));
  return mapped;
}

// Return a CPU generator for one operator, and advance the device generator's offset as Philox does.
at::Generator host_generator(const IValue& given, c10::Device device) {
  at::Generator generator = given.isNone() ? default_generator(device.index()) : given.toGenerator();
  TORCH_CHECK(generator.device().type() == device.type(), "Expected a '", device.type(),
              "' device type for generator but found '", generator.device().type(), "'");
  std::lock_guard<std::mutex> lock(generator.mutex());
  generator.set_offset(generator.get_offset() + 4);
  uint64_t mixed = (generator.current_seed() * 0x9E3779B97F4A7C15 + generator.get_offset()) * 0xBF58476D1CE4E5B9;
  return at::detail::createCPUGenerator(mixed >> 32);
}

bool is_generator(const c10::Argument& argument) {
  auto optional = argument.type()->cast<c10::OptionalType>();
  return optional && optional->getElementType()->kind() == c10::TypeKind::GeneratorType;
}

bool is_written(const c10::FunctionSchema& schema, const c10::Argument& argument) {
  if (argument.alias_info()) return argument.alias_info()->isWrite();
  return schema.name() == "aten::native_batch_norm" && argument.name().rfind("running_", 0) == 0;  // not annotated
}

void compute(const c10::OperatorHandle& op, Stack* stack) {
  Timer timer;
  struct Operand {
    Tensor tensor, view;
    bool written;
  };
  const c10::FunctionSchema& schema = op.schema();
  const auto& arguments = schema.arguments();
  const size_t first = stack->size() - arguments.size();
  std::vector<Operand> operands;
  std::optional<c10::Device> device;
  for (size_t i = 0; i < arguments.size(); ++i) {
    IValue& value = (*stack)[first + i];
    if (value.isDevice()) {
      device = resolve(value.toDevice());
      value = c10::Device(c10::kCPU);
    }
    value = map_tensors(value, [&](const Tensor& tensor) {
      bool written = is_written(schema, arguments[i]);
      if (!on_device(tensor) && !written && (tensor.dim() == 0 || value.isOptionalTensorList())) return tensor;
      TORCH_CHECK(on_device(tensor) && tensor.device() == device.value_or(tensor.device()),
                  "Expected all tensors to be on the same device, but argument ", arguments[i].name(), " of ",
                  schema.name(), " is on ", tensor.device());
      device = tensor.device();
      return operands.emplace_back(Operand{tensor, shadow_view(tensor), written}).view;
    });
  }
  TORCH_CHECK(device, schema.name(), " got a device generator but no device tensor");
  for (size_t i = 0; i < arguments.size(); ++i) {
    if (is_generator(arguments[i])) (*stack)[first + i] = host_generator((*stack)[first + i], *device);
  }
  {
    at::AutoDispatchBelowADInplaceOrView guard;
    op.redispatchBoxed(kCpu, stack);
  }
  for (const auto& [tensor, view, written] : operands) {
    if (!written) continue;
    if (tensor.sizes() != view.sizes() || tensor.strides() != view.strides()) {
      Tensor values = view.clone().as_strided(view.sizes(), view.strides());  // growing replaces the shadow
      tensor.unsafeGetTensorImpl()->set_sizes_and_strides(view.sizes(), view.strides());
      grow_storage(tensor);
      store(tensor, values);
    } else {
      store(tensor, view);
    }
  }
  for (size_t i = first; i < stack->size(); ++i) {
    (*stack)[i] = map_tensors((*stack)[i], [&](const Tensor& values) {
      for (const Operand& operand : operands) {
        if (operand.view.is_same(values)) return operand.tensor;
      }
      Tensor result = empty_strided(values.sizes(), values.strides(), values.scalar_type(), {}, device, {});
      store(result, values);
      return result;
    });
  }
  bool host_needs_result = op.hasTag(at::Tag::data_dependent_output) || op.hasTag(at::Tag::dynamic_output_shape);
  if (host_needs_result && schema.name() != "aten::index") synchronize(current_stream(*device));
}

// Run a CPU kernel that only handles metadata or calls other operators.
void run_cpu_kernel(const c10::OperatorHandle& op, Stack* stack) { op.redispatchBoxed(kCpu, stack); }

// ---------------------------------------------------------------- data movement

// A strided copy between two buffers of the same element type.
struct Move {
  char* target;
  const char* source;
  size_t itemsize;
  c10::SmallVector<std::array<int64_t, 3>, 2> dims;  // size, target stride and source stride in bytes

  Move(char* to, c10::IntArrayRef to_strides, const char* from, const Tensor& like)
      : target(to), source(from), itemsize(like.itemsize()) {
    int64_t width = itemsize;
    for (int64_t d = like.dim() - 1; d >= 0; --d) {
      std::array<int64_t, 3> dim{like.sizes()[d], to_strides[d] * width, like.strides()[d] * width};
      if (dims.empty() && dim[1] == int64_t(itemsize) && dim[2] == dim[1]) {
        itemsize *= dim[0];
      } else {
        dims.push_back(dim);
      }
    }
  }

  void run() const { run(target, source, dims.size()); }

  void run(char* to, const char* from, size_t depth) const {
    if (depth == 0) return void(std::memmove(to, from, itemsize));
    const auto& [size, to_stride, from_stride] = dims[depth - 1];
    for (int64_t i = 0; i < size; ++i) run(to + i * to_stride, from + i * from_stride, depth - 1);
  }
};

// Copy `source` to the given element offset of `target` in the shadow, and return the same copy in device memory.
Move move_shadow(const Tensor& target, int64_t offset, const Tensor& source) {
  size_t skip = offset * target.itemsize();
  Move move(shadow_data(target) + skip, target.strides(), shadow_data(source), source);
  move.run();
  move.target = backing_data(target) + skip;
  move.source = backing_data(source);
  return move;
}

bool same_encoding(const Tensor& a, const Tensor& b) {
  return a.dtype() == b.dtype() && a.is_conj() == b.is_conj() && a.is_neg() == b.is_neg();
}

bool same_bytes(const Tensor& a, const Tensor& b) {
  if (!same_encoding(a, b) || a.sizes() != b.sizes()) return false;
  return (a.is_contiguous() && b.is_contiguous()) || (a.strides() == b.strides() && a.is_non_overlapping_and_dense());
}

void copy_bytes(const Tensor& target, const Tensor& source, bool non_blocking) {
  c10::Stream stream = current_stream((on_device(source) ? source : target).device());
  Direction direction = !on_device(target)  ? Direction::ToHost
                        : on_device(source) ? Direction::OnDevice
                                            : Direction::ToDevice;
  if (on_device(target)) {
    std::memmove(shadow_data(target), on_device(source) ? shadow_data(source) : source.const_data_ptr(), target.nbytes());
  }
  copy_async(target.data_ptr(), source.const_data_ptr(), target.nbytes(), direction, stream);
  if (direction == Direction::OnDevice) {
    if (target.device() != source.device()) synchronize(stream);  // PyTorch orders the two streams with events
  } else if (non_blocking) {
    record_stream((on_device(target) ? source : target).storage().data_ptr(), stream);
  } else if (on_device(target) || target.is_pinned()) {  // a copy to pageable memory has already waited
    synchronize(stream);
  }
}

Tensor& copy_(Tensor& self, const Tensor& source, bool non_blocking) {
  Timer timer;
  if (self.numel() == 0 || self.is_same(source)) return self;
  if (same_bytes(self, source)) {
    copy_bytes(self, source, non_blocking);
    return self;
  }
  at::AutoDispatchBelowADInplaceOrView guard;
  if (self.device() == source.device() && same_encoding(self, source)) {
    launch(current_stream(self.device()), [move = move_shadow(self, 0, source.expand(self.sizes()))] { move.run(); });
  } else if (self.device() == source.device()) {
    store(self, shadow_view(self).copy_(shadow_view(source)));
  } else if (!on_device(source)) {
    Tensor staged = empty(self.sizes(), self.scalar_type(), {}, self.device(), {}, {});
    copy_bytes(staged, Tensor(at::detail::empty_cpu(self.sizes(), self.scalar_type())).copy_(source), non_blocking);
    copy_(self, staged, false);
  } else {
    Tensor staged = empty_like(self, self.scalar_type(), source.device());
    copy_(staged, source, false);
    if (same_bytes(self, staged)) {
      copy_bytes(self, staged, non_blocking);
    } else {
      self.copy_(staged.to(self.device()));
    }
  }
  return self;
}

c10::Scalar local_scalar(const Tensor& self) {
  Tensor host = at::detail::empty_cpu(self.sizes(), self.scalar_type());
  return copy_(host, self, false).item();
}

// Run `cat` or `cat.out` as one kernel that reads device memory, if the inputs need no promotion or special layout.
void cat(const c10::OperatorHandle& op, Stack* stack) {
  Timer timer;
  const size_t count = op.schema().arguments().size(), first = stack->size() - count;
  const IValue list = (*stack)[first];
  const auto inputs = list.toListRef();
  const Tensor& head = inputs.at(0).toTensor();
  if (head.dim() == 0 || head.dim() > 3 || !on_device(head)) return compute(op, stack);
  const int64_t dim = c10::maybe_wrap_dim((*stack)[first + 1].toInt(), head.dim());
  std::vector<int64_t> sizes = head.sizes().vec();
  sizes[dim] = 0;
  for (const IValue& input : inputs) {
    const Tensor& tensor = input.toTensor();
    bool regular = tensor.device() == head.device() && same_encoding(tensor, head) && tensor.dim() == head.dim();
    for (int64_t d = 0; regular && d < head.dim(); ++d) regular = d == dim || tensor.sizes()[d] == sizes[d];
    if (!regular) return compute(op, stack);
    sizes[dim] += tensor.sizes()[dim];
  }
  Tensor result = count == 3 ? stack->back().toTensor() : empty(sizes, head.scalar_type(), {}, head.device(), {}, {});
  if (result.device() != head.device() || !same_encoding(result, head)) return compute(op, stack);
  resize_(result, sizes, {});
  std::vector<Move> moves;
  moves.reserve(inputs.size());
  int64_t offset = 0;
  for (const IValue& input : inputs) {
    const Tensor& tensor = input.toTensor();
    if (tensor.numel() > 0) moves.push_back(move_shadow(result, offset, tensor));
    offset += tensor.sizes()[dim] * result.strides()[dim];
  }
  launch(current_stream(head.device()), [moves = std::move(moves)] {
    for (const Move& move : moves) move.run();
  });
  stack->resize(first);
  stack->emplace_back(std::move(result));
}

void record_tensor_stream(Tensor& self, c10::Stream stream) { record_stream(self.storage().data_ptr(), stream); }

// ---------------------------------------------------------------- operators for the Python side

// Return a host copy of the values that the tensor will have after all work issued so far.
Tensor peek(const Tensor& tensor) { return shadow_view(tensor).clone(c10::MemoryFormat::Contiguous); }

// Enqueue the write of a collective's result. The stream must be blocked until `values` is final.
void expect_result(const Tensor& tensor, const Tensor& values) {
  if (tensor.numel() == 0) return;
  ++block_of(tensor.storage()).collectives;
  Move move(backing_data(tensor), tensor.strides(), static_cast<const char*>(values.const_data_ptr()), values);
  launch(current_stream(tensor.device()), [move, keep_alive = values.storage()] { move.run(); });
}

// Write a collective's result to the shadow, which lets the host compute with it.
void deliver_result(const Tensor& tensor, const Tensor& values) {
  if (tensor.numel() == 0) return;
  Block& block = block_of(tensor.storage());
  Move(block.shadow + offset_of(tensor), tensor.strides(), static_cast<const char*>(values.const_data_ptr()), values).run();
  --block.collectives;
}

void resize_storage(c10::Storage storage, int64_t nbytes) { resize(storage, nbytes); }

// ---------------------------------------------------------------- registration

// Drops the warning that a kernel of torch's CUDA build is replaced.
struct AllowOverrides final : c10::WarningHandler {
  void process(const c10::Warning& warning) override {
    if (warning.msg().find("Overriding a previously") == std::string::npos) WarningHandler::process(warning);
  }
};

// Replace the CUDA code that torch reaches without the dispatcher: the choice of an attention kernel, and DDP's timer.
void replace_cuda_helpers() {
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);
  auto host_timer = [](c10::Device) { return c10d::TimerRegistry()->Create(c10::kCPU, c10::kCPU); };
  c10d::TimerRegistry()->Register(c10::kCUDA, host_timer, c10::REGISTRY_PREFERRED);
}

void register_kernels() {
  using torch::CppFunction;
  AllowOverrides handler;
  c10::WarningUtils::WarningHandlerGuard guard(&handler);
  auto autograd_key = c10::getAutogradKeyFromBackend(c10::toBackendComponent(dispatch_key));
  auto& autograd = *new torch::Library(torch::Library::IMPL, "aten", autograd_key, __FILE__, __LINE__);
  auto& aten = *new torch::Library(torch::Library::IMPL, "aten", dispatch_key, __FILE__, __LINE__);
  std::set<std::string> done;
  auto add = [&](const std::string& name, CppFunction&& kernel) {
    if (done.insert(name).second) aten.impl(name.c_str(), std::move(kernel));
  };
  add("aten::empty.memory_format", CppFunction(TORCH_FN(empty)));
  add("aten::empty_strided", CppFunction(TORCH_FN(empty_strided)));
  add("aten::resize_", CppFunction(TORCH_FN(resize_)));
  add("aten::set_", CppFunction(TORCH_FN(set_empty_)));
  add("aten::copy_", CppFunction(TORCH_FN(copy_)));
  add("aten::_local_scalar_dense", CppFunction(TORCH_FN(local_scalar)));
  add("aten::record_stream", CppFunction(TORCH_FN(record_tensor_stream)));
  for (auto name : {"aten::cat", "aten::cat.out"}) add(name, CppFunction::makeFromBoxedFunction<&cat>());
  for (auto name : {"aten::as_strided", "aten::view", "aten::_reshape_alias", "aten::unfold", "aten::view_as_real",
                    "aten::view_as_complex", "aten::is_set_to", "aten::set_.source_Storage", "aten::set_.source_Tensor",
                    "aten::set_.source_Storage_storage_offset", "aten::native_dropout"}) {
    add(name, CppFunction::makeFromBoxedFunction<&run_cpu_kernel>());
  }
  for (auto name : {"aten::convolution", "aten::convolution_backward"}) {
    add(name, CppFunction::makeFromBoxedFunction<&compute>());
  }
  auto& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    auto op = dispatcher.findSchema(name);
    if (!op || name.getNamespace() != "aten") continue;
    const std::string qualified = c10::toString(name);
    bool decomposes = op->hasKernelForDispatchKey(c10::DispatchKey::CompositeImplicitAutograd);
    if (op->hasKernelForDispatchKey(c10::DispatchKey::CPU) && !decomposes) {
      add(qualified, CppFunction::makeFromBoxedFunction<&compute>());
    } else if (op->hasKernelForDispatchKey(dispatch_key)) {  // a GPU kernel, where the CPU build has a composite or none
      add(qualified, CppFunction::makeFromBoxedFunction<&run_cpu_kernel>());
      if (decomposes) autograd.impl(qualified.c_str(), CppFunction::makeFromBoxedFunction<&run_cpu_kernel>());
    }
  }
  auto& own = *new torch::Library(torch::Library::DEF, "simulated", std::nullopt, __FILE__, __LINE__);
  own.def("set_default_generator", set_default_generator);
  own.def("peek", peek);
  own.def("expect_result", expect_result);
  own.def("deliver_result", deliver_result);
  own.def("resize_storage", resize_storage);
}

}  // namespace
}  // namespace simulated

// Register the device as CUDA or as PrivateUse1.
extern "C" void simulated_torch_install(bool as_cuda) {
  simulated::dispatch_key = as_cuda ? c10::DispatchKey::CUDA : c10::DispatchKey::PrivateUse1;
  simulated::register_device(as_cuda ? c10::kCUDA : c10::kPrivateUse1);
  simulated::register_kernels();
  if (as_cuda) simulated::replace_cuda_helpers();
}
