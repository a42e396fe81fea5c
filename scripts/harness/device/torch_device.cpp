// The allocators, device guard, generators and hooks of the simulated PyTorch device.
#include "torch_device.h"

#include <ATen/Context.h>
#include <ATen/EmptyTensor.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/DeviceGuard.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <dlfcn.h>
#include <unistd.h>

#include <bit>
#include <chrono>
#include <cstring>
#include <map>
#include <thread>

#include "csrc/simulator.h"

namespace simulated {
namespace {

// Look a function up in the simulator. The dynamic linker would prefer NVIDIA's, which a CUDA build of torch has loaded.
void* find_in_simulator(const char* name) {
  Dl_info simulator;
  TORCH_CHECK(dladdr(reinterpret_cast<void*>(&sim_launch), &simulator), "The simulator is not loaded");
  void* function = dlsym(dlopen(simulator.dli_fname, RTLD_NOW | RTLD_NOLOAD), name);
  TORCH_CHECK(function, "The simulator lacks ", name);
  return function;
}

// The simulator's two vendor interfaces share their state, so every flavor uses the CUDA one.
#define IMPORT(name, type) const auto name = reinterpret_cast<std::add_pointer_t<type>>(find_in_simulator(#name))
IMPORT(cudaGetLastError, int());
IMPORT(cudaGetErrorString, const char*(int error));
IMPORT(cudaHostAlloc, int(void** address, size_t nbytes, unsigned flags));
IMPORT(cudaMemcpyAsync, int(void* target, const void* source, size_t nbytes, int kind, void* stream));
IMPORT(cudaEventCreateWithFlags, int(void** event, unsigned flags));
IMPORT(cudaEventDestroy, int(void* event));
IMPORT(cudaEventRecord, int(void* event, void* stream));
IMPORT(cudaEventQuery, int(void* event));
IMPORT(cudaEventSynchronize, int(void* event));
IMPORT(cudaEventElapsedTime, int(float* ms, void* start, void* end));
IMPORT(cudaStreamWaitEvent, int(void* stream, void* event, unsigned flags));
IMPORT(cudaStreamQuery, int(void* stream));

using c10::Device;
using c10::DeviceIndex;
using c10::Stream;

constexpr int kDevices = 2, kStreamPoolSize = 32, kNotReady = 600, kPortable = 1;

c10::DeviceType the_type;
pid_t owner;
at::Generator* const generators = new at::Generator[kDevices];
thread_local c10::StreamId current_streams[kDevices];
thread_local int64_t timer_depth, timer_total_ns;

int64_t now_ns() { return std::chrono::steady_clock::now().time_since_epoch() / std::chrono::nanoseconds(1); }

void check_status(int status) {
  TORCH_CHECK(status != SIM_FORKED, "Cannot re-initialize ", the_type, " in forked subprocess");
  TORCH_CHECK(status != SIM_ERROR_PENDING, the_type, " error: a kernel launch found the error of an earlier call");
  TORCH_CHECK(status == SIM_OK, the_type, " error: the simulated device reported sim_status ", status);
}

void check_call(int error) {
  if (error) cudaGetLastError();
  TORCH_CHECK(!error, the_type, " error: ", cudaGetErrorString(error));
}

bool check_query(int error) {
  if (error == kNotReady) {
    cudaGetLastError();
  } else {
    check_call(error);
  }
  return error == 0;
}

void* handle_of(Stream stream) {
  return stream.id() ? reinterpret_cast<void*>(stream.id()) : sim_default_stream(stream.device_index());
}

int enqueue(Stream stream, void (*callback)(void*), void* argument) {
  sim_kernel kernel{.kind = SIM_KERNEL, .effect = SIM_CALLBACK, .data = argument, .callback = callback};
  return sim_launch(handle_of(stream), &kernel);
}

// Like PyTorch's allocators, this one reuses a freed device block at once, but only for the stream that allocated it.
// It never returns memory to the simulator. A pinned block's size is a power of two (ATen/core/CachingHostAllocator.h).
template <bool kPinned>
struct CachingAllocator final : c10::Allocator {
  using Key = std::tuple<DeviceIndex, c10::StreamId, size_t>;
  static inline auto& mutex = *new std::mutex;
  static inline auto& cache = *new std::map<Key, std::vector<Block*>>;

  static Key key_of(Stream stream, size_t nbytes) {
    return kPinned ? Key(0, 0, nbytes) : Key(stream.device_index(), stream.id(), nbytes);
  }

  c10::DataPtr allocate(size_t nbytes) override {
    Stream stream = current_stream(the_type);
    Device device = kPinned ? Device(c10::kCPU) : stream.device();
    if (nbytes == 0) return {nullptr, device};
    nbytes = kPinned ? std::bit_ceil(nbytes) : (nbytes + 511) / 512 * 512;
    Block* block = reuse(key_of(stream, nbytes));
    if (!block) block = create(stream, nbytes);
    return {block->address, block, &release, device};
  }

  static Block* reuse(const Key& key) {
    std::lock_guard<std::mutex> lock(mutex);
    auto& blocks = cache[key];
    for (size_t i = blocks.size(); i-- > 0;) {
      Block* block = blocks[i];
      if (block->users || block->collectives) continue;
      blocks.erase(blocks.begin() + i);
      return block;
    }
    return nullptr;
  }

  static Block* create(Stream stream, size_t nbytes) {
    void* address = nullptr;
    if (kPinned) {
      check_call(cudaHostAlloc(&address, nbytes, kPortable));
      return new Block{static_cast<char*>(address), nullptr, nullptr, nbytes, stream};
    }
    address = sim_malloc(stream.device_index(), nbytes);
    TORCH_CHECK_WITH(OutOfMemoryError, address, the_type, " out of memory. Tried to allocate ", nbytes, " bytes.");
    auto* shadow = static_cast<char*>(std::memset(std::aligned_alloc(512, nbytes), 0, nbytes));
    return new Block{static_cast<char*>(address), static_cast<char*>(sim_backing(address, nbytes)), shadow, nbytes, stream};
  }

  static void release(void* context) {
    if (getpid() != owner) return;
    auto* block = static_cast<Block*>(context);
    for (Stream stream : std::exchange(block->other_streams, {})) {
      ++block->users;  // stays set if the launch fails, so the block is never reused
      enqueue(stream, [](void* freed) { --static_cast<Block*>(freed)->users; }, block);
    }
    std::lock_guard<std::mutex> lock(mutex);
    cache[key_of(block->stream, block->nbytes)].push_back(block);
  }

  void copy_data(void* target, const void* source, size_t nbytes) const override {
    TORCH_CHECK_NOT_IMPLEMENTED(kPinned, "The simulated device does not support copy-on-write storages");
    default_copy_data(target, source, nbytes);
  }
};

using DeviceAllocator = CachingAllocator<false>;
using PinnedAllocator = CachingAllocator<true>;

struct Guard final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override { return the_type; }
  DeviceIndex deviceCount() const noexcept override { return kDevices; }
  Device getDevice() const override { return Device(the_type, std::max(sim_get_device(0), 0)); }
  void setDevice(Device device) const override { uncheckedSetDevice(resolve(device)); }
  void uncheckedSetDevice(Device device) const noexcept override { sim_set_device(device.index()); }
  Device exchangeDevice(Device device) const override {
    Device previous = getDevice();
    setDevice(device);
    return previous;
  }

  Stream getStream(Device device) const override { return current_stream(device); }
  Stream getDefaultStream(Device device) const override { return Stream(Stream::DEFAULT, resolve(device)); }
  // A "new" stream is the next of 32 shared ones of its priority (c10/cuda/CUDAStream.h).
  Stream getNewStream(Device device, int priority) const override { return getStreamFromGlobalPool(device, priority < 0); }
  Stream getStreamFromGlobalPool(Device device, bool high) const override {
    static std::mutex mutex;
    static void* pool[kDevices][2][kStreamPoolSize];
    static int next[kDevices][2];
    device = resolve(device);
    std::lock_guard<std::mutex> lock(mutex);
    void*& handle = pool[device.index()][high][next[device.index()][high]++ % kStreamPoolSize];
    if (!handle) handle = sim_create_stream(device.index());
    TORCH_CHECK(handle, the_type, " error: cannot create a stream");
    return Stream(Stream::UNSAFE, device, reinterpret_cast<c10::StreamId>(handle));
  }
  Stream exchangeStream(Stream stream) const override {
    return Stream(Stream::UNSAFE, stream.device(), std::exchange(current_streams[stream.device_index()], stream.id()));
  }
  void* getStreamNativeHandle(const Stream stream) const override {
    return the_type == c10::kCUDA && !stream.id() ? nullptr : handle_of(stream);
  }
  bool queryStream(const Stream& stream) const override { return check_query(cudaStreamQuery(handle_of(stream))); }
  bool isStreamCapturing(const Stream& stream) const override { return sim_is_capturing(handle_of(stream)); }
  void synchronizeStream(const Stream& stream) const override { synchronize(stream); }
  void synchronizeDevice(const DeviceIndex index) const override {
    check_status(sim_synchronize_device(resolve(Device(the_type, index)).index()));
  }
  void recordDataPtrOnStream(const c10::DataPtr& data, const Stream& stream) const override { record_stream(data, stream); }

  void record(void** event, const Stream& stream, const DeviceIndex index, const c10::EventFlag) const override {
    Timer timer;
    TORCH_CHECK(index == -1 || index == stream.device_index(), "Event device index ", index,
                " does not match recording stream's device index ", stream.device_index());
    c10::DeviceGuard guard(stream.device());
    if (!*event) check_call(cudaEventCreateWithFlags(event, 0));
    check_call(cudaEventRecord(*event, handle_of(stream)));
  }
  void block(void* event, const Stream& stream) const override {
    Timer timer;
    c10::DeviceGuard guard(stream.device());
    if (event) check_call(cudaStreamWaitEvent(handle_of(stream), event, 0));
  }
  bool queryEvent(void* event) const override {
    Timer timer;
    return !event || check_query(cudaEventQuery(event));
  }
  void synchronizeEvent(void* event) const override {
    if (event) check_call(cudaEventSynchronize(event));
  }
  double elapsedTime(void* start, void* end, const DeviceIndex) const override {
    Timer timer;
    float ms = 0;
    check_call(cudaEventElapsedTime(&ms, start, end));
    return ms;
  }
  void destroyEvent(void* event, const DeviceIndex) const noexcept override {
    if (event && cudaEventDestroy(event)) cudaGetLastError();  // PyTorch only warns
  }
};

// Holds a seed and an offset, like the Philox generators of CUDA and torch_npu.
struct Generator final : c10::GeneratorImpl {
  uint64_t state[2] = {c10::default_rng_seed_val, 0};

  explicit Generator(Device device)
      : GeneratorImpl(device, c10::DispatchKeySet(c10::computeDispatchKey(std::nullopt, std::nullopt, device))) {}
  void set_current_seed(uint64_t seed) override { state[0] = seed, state[1] = 0; }
  void set_offset(uint64_t offset) override { state[1] = offset; }
  uint64_t get_offset() const override { return state[1]; }
  uint64_t current_seed() const override { return state[0]; }
  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom(true));
    return state[0];
  }
  void set_state(const c10::TensorImpl& given) override {
    at::detail::check_rng_state(given);
    TORCH_CHECK(given.numel() == sizeof state, "RNG state is wrong size");
    std::memcpy(state, given.data(), sizeof state);
  }
  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    at::TensorBase bytes = at::detail::empty_cpu({int64_t(sizeof state)}, c10::kByte);
    std::memcpy(bytes.data_ptr(), state, sizeof state);
    return bytes.getIntrusivePtr();
  }
  Generator* clone_impl() const override {
    auto* copy = new Generator(device());
    std::memcpy(copy->state, state, sizeof state);
    return copy;
  }
};

template <typename Interface>
struct Hooks : Interface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return kDevices; }
  DeviceIndex getCurrentDevice() const override { return Guard().getDevice().index(); }
  bool isPinnedPtr(const void* data) const override { return sim_is_pinned(data, 1); }
  c10::Allocator* getPinnedMemoryAllocator() const override {
    static auto* allocator = new PinnedAllocator;
    return allocator;
  }
  const at::Generator& getDefaultGenerator(DeviceIndex index) const override { return default_generator(index); }
  at::Generator getNewGenerator(DeviceIndex index) const override {
    return at::make_generator<Generator>(Device(the_type, index));
  }
};

struct CudaHooks final : Hooks<at::CUDAHooksInterface> {
  bool hasCUDA() const override { return true; }
  int getNumGPUs() const override { return kDevices; }
  c10::Allocator* getCUDADeviceAllocator() const override { return device_allocator(); }
};

struct PrivateUse1Hooks final : Hooks<at::PrivateUse1HooksInterface> {
  void resizePrivateUse1Bytes(const c10::Storage& storage, size_t nbytes) const override { resize(storage, nbytes); }
};

}  // namespace

Timer::Timer() {
  if (timer_depth++ == 0) timer_total_ns -= now_ns();
}

Timer::~Timer() {
  if (--timer_depth == 0) timer_total_ns += now_ns();
}

c10::DeviceType device_type() { return the_type; }

Device resolve(Device device) {
  TORCH_CHECK(device.type() == the_type && device.index() < kDevices, "invalid device ordinal: ", device);
  return device.has_index() ? device : Guard().getDevice();
}

Stream current_stream(Device device) {
  device = resolve(device);
  return Stream(Stream::UNSAFE, device, current_streams[device.index()]);
}

c10::Allocator* device_allocator() {
  static auto* allocator = new DeviceAllocator;
  return allocator;
}

const at::Generator& default_generator(DeviceIndex index) { return generators[resolve(Device(the_type, index)).index()]; }

Block& block_of(const c10::Storage& storage) {
  auto* block = storage.data_ptr().cast_context<Block>(&DeviceAllocator::release);
  TORCH_CHECK(block, "illegal memory access: the tensor's storage was freed");
  return *block;
}

char* shadow_of(Block& block) {
  while (block.collectives) std::this_thread::sleep_for(std::chrono::microseconds(100));  // ends at gloo's timeout
  return block.shadow;
}

void resize(const c10::Storage& storage, size_t nbytes) {
  c10::DeviceGuard guard(storage.device());
  c10::DataPtr data = device_allocator()->allocate(nbytes);
  if (size_t kept = std::min(nbytes, storage.nbytes())) {
    std::memcpy(static_cast<Block*>(data.get_context())->shadow, shadow_of(block_of(storage)), kept);
    copy_async(data.get(), storage.data(), kept, Direction::OnDevice, current_stream(storage.device()));
  }
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(nbytes);
}

void record_stream(const c10::DataPtr& data, Stream stream) {
  auto* block = data.cast_context<Block>(&PinnedAllocator::release);
  if (!block) {
    block = data.cast_context<Block>(&DeviceAllocator::release);
    if (!block || block->stream == stream) return;
  }
  std::lock_guard<std::mutex> lock(DeviceAllocator::mutex);
  auto& streams = block->other_streams;
  if (std::find(streams.begin(), streams.end(), stream) == streams.end()) streams.push_back(stream);
}

void launch(Stream stream, std::function<void()> effect) {
  using Effect = std::function<void()>;
  c10::DeviceGuard guard(stream.device());
  auto run = [](void* argument) { (*std::unique_ptr<Effect>(static_cast<Effect*>(argument)))(); };
  check_status(enqueue(stream, run, new Effect(std::move(effect))));
}

void copy_async(void* target, const void* source, size_t nbytes, Direction direction, Stream stream) {
  c10::DeviceGuard guard(stream.device());
  check_call(cudaMemcpyAsync(target, source, nbytes, int(direction), handle_of(stream)));
}

void synchronize(Stream stream) { check_status(sim_synchronize(handle_of(stream))); }

void set_default_generator(at::Generator generator) { generators[generator.device().index()] = generator; }

void register_device(c10::DeviceType type) {
  the_type = type;
  owner = getpid();
  c10::impl::registerDeviceGuard(type, new Guard);
  c10::SetAllocator(type, device_allocator());
  if (type == c10::kCUDA) {
    // Importing torch has already cached its own hooks, so registering has no effect. They hold no state.
    static_assert(sizeof(CudaHooks) == sizeof(at::CUDAHooksInterface));
    new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) CudaHooks;
  } else {
    at::RegisterPrivateUse1HooksInterface(new PrivateUse1Hooks);
  }
  at::globalContext().lazyInitDevice(type);
}

}  // namespace simulated

// Return the nanoseconds that the calling thread has spent in the backend's operators and event calls.
extern "C" int64_t simulated_torch_time_ns() { return simulated::timer_total_ns; }
