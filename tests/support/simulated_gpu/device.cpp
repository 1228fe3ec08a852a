// Two simulated "cuda" devices for a CPU build of PyTorch.
//
// Device memory is host memory, and the kernels are the CPU's. What is simulated is the order of execution:
//
//  * A stream runs its work only when someone waits for it, so a missing wait reads old values.
//  * An asynchronous copy reads pinned memory when it runs, so reusing that memory too early sends wrong values.
//  * An asynchronous copy to pinned memory becomes visible only when the host has waited for it.
//  * New memory holds NaNs.
//
// Not simulated: real kernels, NCCL, CUDA graphs, and the caching allocator (record_stream has no effect).
#include <ATen/ATen.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/impl/alloc_cpu.h>
#include <torch/library.h>

#include <atomic>
#include <deque>
#include <thread>

using namespace at;
using Clock = std::chrono::steady_clock;
using Lock = std::lock_guard<std::recursive_mutex>;
using Work = std::function<void()>;

// Switches and counters, which controls.py reads and writes through ctypes.
extern "C" {
int lacks_float64 = 0, lacks_pinned_memory = 0, lacks_kernels = 0, is_out_of_memory = 0;
long default_stream_transfers = 0;  // bytes copied between the host and a device on a default stream
long device_bytes = 0, peak_device_bytes = 0, pinned_bytes = 0, peak_pinned_bytes = 0;
}

namespace {

constexpr int DEVICES = 2;
constexpr int NAN_BYTE = 0xFF;

// --- streams ---------------------------------------------------------------------------------------------------------
// Stream `id` belongs to device `id % DEVICES`. The lowest ids are the default streams.
struct Queue {
  std::deque<Work> waiting;
  size_t executed = 0;  // how many items the device has run
  size_t awaited = 0;   // how many of them the host has waited for
  std::deque<std::pair<size_t, Work>> deliveries;  // copies to pinned memory, by their position in the stream
  Clock::time_point idle_at;                       // see keep_busy
};

// A position in a stream, and the time at which the device reaches it. This is also what an event holds.
struct Position {
  int stream;
  size_t items;
  Clock::time_point reached_at;
};

// These are never destroyed, because Python frees tensors after the static destructors have run.
auto& mutex = *new std::recursive_mutex;
auto& queues = *new std::map<int, Queue>;
auto& pinned_blocks = *new std::map<char*, size_t>;

thread_local int current_device = 0;
thread_local int current_streams[DEVICES] = {0, 1};
thread_local long waits = 0;

Position end_of(int stream) {
  Lock lock(mutex);
  auto& queue = queues[stream];
  return {stream, queue.executed + queue.waiting.size(), std::max(queue.idle_at, Clock::now())};
}

void enqueue(int stream, Work work) {
  Lock lock(mutex);
  queues[stream].waiting.push_back(std::move(work));
}

// The device gets this far, but the host does not know it.
void execute_until(Position position) {
  Lock lock(mutex);
  // The work may run inside any operator, so it must not inherit the caller's autograd or autocast state.
  c10::impl::ForceDispatchKeyGuard plain(DispatchKeySet(DispatchKey::BackendSelect),
                                         c10::default_excluded_set | c10::autograd_dispatch_keyset);
  for (auto& queue = queues[position.stream]; queue.executed < position.items;) {
    auto work = std::move(queue.waiting.front());
    queue.waiting.pop_front();
    queue.executed++;
    work();
  }
}

// The host learns that the device has got this far.
void complete(Position position) {
  std::this_thread::sleep_until(position.reached_at);
  Lock lock(mutex);
  execute_until(position);
  auto& queue = queues[position.stream];
  queue.awaited = std::max(queue.awaited, position.items);
  while (!queue.deliveries.empty() && queue.deliveries.front().first <= position.items) {
    queue.deliveries.front().second();
    queue.deliveries.pop_front();
  }
}

void wait_for(Position position) {
  waits++;
  complete(position);
}

// --- memory ----------------------------------------------------------------------------------------------------------
Storage relabel(const Storage& storage, Device device) {
  auto release = [](void* original) { delete static_cast<Storage*>(original); };
  DataPtr data(storage.mutable_data(), new Storage(storage), release, device);
  return Storage({}, storage.nbytes(), std::move(data), c10::GetDefaultCPUAllocator(), /*resizable=*/true);
}

// The same memory, as a tensor on `device`.
Tensor alias(const Tensor& tensor, Device device) {
  DispatchKeySet keys(device.is_cpu() ? DispatchKey::CPU : DispatchKey::CUDA);
  auto result = at::detail::make_tensor<TensorImpl>(relabel(tensor.storage(), device), keys, tensor.dtype());
  result.unsafeGetTensorImpl()->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return result;
}

// Counts an operator's result as device memory, until no tensor and no queued work refers to it.
void count_as_device_memory(const Storage& storage) {
  struct Block {
    DataPtr data;
    long bytes;
  };
  auto release = [](void* context) {
    std::unique_ptr<Block> block(static_cast<Block*>(context));
    std::atomic_ref(device_bytes) -= block->bytes;
  };
  auto* block = new Block{{}, (long)storage.nbytes()};
  block->data = storage.set_data_ptr({storage.mutable_data(), block, release, kCPU});
  Lock lock(mutex);
  peak_device_bytes = std::max(peak_device_bytes, std::atomic_ref(device_bytes) += block->bytes);
}

bool is_pinned(const void* address) {
  Lock lock(mutex);
  auto block = pinned_blocks.upper_bound((char*)address);
  if (block == pinned_blocks.begin()) return false;
  --block;
  return address < block->first + block->second;
}

struct PinnedAllocator final : Allocator {
  static void release(void* address) {
    Lock lock(mutex);
    pinned_bytes -= pinned_blocks[(char*)address] - 1;
    pinned_blocks.erase((char*)address);
    c10::free_cpu(address);
  }
  DataPtr allocate(size_t size) override {
    TORCH_CHECK(!lacks_pinned_memory, "this device has no pinned memory");
    Lock lock(mutex);
    auto* address = (char*)memset(c10::alloc_cpu(size + 1), NAN_BYTE, size);  // an empty block needs an address too
    pinned_blocks[address] = size + 1;
    peak_pinned_bytes = std::max(peak_pinned_bytes, pinned_bytes += size);
    return {address, address, release, kCPU};
  }
  void copy_data(void* to, const void* from, size_t size) const override { default_copy_data(to, from, size); }
};

void check_dtype(const Tensor& tensor) {
  TORCH_CHECK_TYPE(!lacks_float64 || tensor.scalar_type() != kDouble, "this device has no float64");
}

// --- operators -------------------------------------------------------------------------------------------------------
IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& convert) {
  if (value.isTensor()) return value.toTensor().defined() ? convert(value.toTensor()) : value;
  if (!value.isList()) return value;
  c10::impl::GenericList result(value.toList().elementType());
  for (auto& item : value.toListRef()) result.push_back(map_tensors(item, convert));
  return result;
}

// An operator's arguments, converted for its CPU kernel.
struct HostCall {
  Stack arguments;
  std::optional<Device> device;
  std::vector<std::pair<Tensor, Tensor>> aliases;  // each device tensor, and its alias on the host
  bool may_resize = false;

  HostCall(const c10::FunctionSchema& schema, const Stack& given) {
    for (size_t i = 0; i < given.size(); i++) {
      if (given[i].isDevice()) {
        auto wanted = given[i].toDevice();
        device = Device(kCUDA, wanted.has_index() ? wanted.index() : current_device);
        TORCH_CHECK(device->index() < DEVICES, "CUDA error: invalid device ordinal");
        arguments.emplace_back(Device(kCPU));
        continue;
      }
      auto* info = schema.arguments()[i].alias_info();
      bool is_written = info && info->isWrite();
      arguments.push_back(map_tensors(given[i], [&](auto& each) { return convert(each, schema.name(), is_written); }));
    }
  }

  Tensor convert(const Tensor& tensor, const std::string& name, bool is_written) {
    bool is_scalar_or_index = !tensor.dim() || name.find("index") != name.npos;
    TORCH_CHECK(tensor.is_cpu() ? is_scalar_or_index : !device || *device == tensor.device(),
                "Expected all tensors to be on the same device in ", name);
    if (tensor.is_cpu()) {  // as with a real kernel, host arguments are read at the launch
      return tensor.unsafeGetTensorImpl()->is_wrapped_number() ? tensor : tensor.clone();
    }
    device = tensor.device();
    may_resize |= is_written && (!tensor.numel() || name == "aten::resize_");
    return aliases.emplace_back(tensor, alias(tensor, kCPU)).second;
  }

  void adopt_resized_outputs() {
    for (auto& [tensor, host] : aliases) {
      if (tensor.sizes() == host.sizes() && tensor.storage().data() == host.storage().data()) continue;
      tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(relabel(host.storage(), *device));
      tensor.unsafeGetTensorImpl()->set_sizes_and_strides(host.sizes(), host.strides(), host.storage_offset());
    }
  }
};

// Runs every operator except copy_. In-place operators are queued. The others run at once, after the work that is
// queued before them, because the sizes of their results are unknown until then.
void launch(const c10::OperatorHandle& op, Stack* stack) {
  const DispatchKeySet cpu(DispatchKey::CPU);
  auto& schema = op.schema();
  auto& name = schema.name();
  bool returns_new = false, returns_view = name == "aten::set_" || name == "aten::is_set_to";
  for (auto& result : schema.returns()) {
    returns_new |= !result.alias_info();
    returns_view |= result.alias_info() && !result.alias_info()->isWrite();
  }
  if (returns_view) return op.redispatchBoxed(cpu, stack);

  auto given = torch::jit::pop(*stack, schema.arguments().size());
  if (name == "aten::record_stream") return;
  HostCall call(schema, given);
  int stream = current_streams[call.device.value().index()];
  bool only_allocates = name.starts_with("aten::empty");
  TORCH_CHECK_WITH(OutOfMemoryError, !(is_out_of_memory && returns_new), "CUDA out of memory");
  TORCH_CHECK(!lacks_kernels || only_allocates, "CUDA error: no kernel image is available for execution on the device");

  if (returns_new || call.may_resize) {
    bool tells_the_host = name == "aten::_local_scalar_dense" || name == "aten::equal" || name == "aten::nonzero";
    if (tells_the_host) {
      wait_for(end_of(stream));
    } else if (!only_allocates) {
      execute_until(end_of(stream));
    }
    op.redispatchBoxed(cpu, &call.arguments);
    call.adopt_resized_outputs();
  } else {
    enqueue(stream, [op, cpu, arguments = call.arguments]() mutable { op.redispatchBoxed(cpu, &arguments); });
  }

  for (size_t r = 0; r < schema.returns().size(); r++) {
    if (auto* info = schema.returns()[r].alias_info()) {  // the result is one of the arguments
      auto is_it = [&](auto& argument) { return argument.alias_info() && *argument.alias_info() == *info; };
      stack->push_back(given[std::ranges::find_if(schema.arguments(), is_it) - schema.arguments().begin()]);
      continue;
    }
    stack->push_back(map_tensors(call.arguments[r], [&](const Tensor& result) {
      check_dtype(result);
      auto& storage = result.storage();
      if (only_allocates && storage.nbytes()) memset(storage.mutable_data(), NAN_BYTE, storage.nbytes());
      count_as_device_memory(storage);
      return alias(result, *call.device);
    }));
  }
}

Tensor& transfer(Tensor& to, const Tensor& from, bool non_blocking) {
  check_dtype(to);  // MPS also refuses to convert to float64 on the way to the host
  int stream = current_streams[(from.is_cuda() ? from : to).device().index()];
  Tensor target = alias(to, kCPU), source = alias(from, kCPU);
  if (to.is_cuda() && from.is_cuda()) {
    if (to.device() == from.device()) {
      enqueue(stream, [=] { target.copy_(source); });
    } else {  // PyTorch orders such a copy with the current streams of both devices
      for (int each : current_streams) execute_until(end_of(each));
      target.copy_(source);
    }
    return to;
  }

  const Tensor& host = to.is_cpu() ? to : from;
  if (Lock lock(mutex); stream < DEVICES) default_stream_transfers += host.nbytes();
  if (!non_blocking || !is_pinned(host.storage().data())) {
    wait_for(end_of(stream));
    target.copy_(source);
  } else if (to.is_cuda()) {
    enqueue(stream, [=] { target.copy_(source); });
  } else {
    enqueue(stream, [=] {
      auto& queue = queues[stream];
      queue.deliveries.emplace_back(queue.executed, [target, values = source.clone()] { target.copy_(values); });
    });
  }
  return to;
}

// --- the interfaces that PyTorch expects of a backend ----------------------------------------------------------------
struct SimulatedHooks final : CUDAHooksInterface {
  SimulatedHooks(CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasCUDA() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return DEVICES; }
  bool isPinnedPtr(const void* address) const override { return is_pinned(address); }
  Allocator* getPinnedMemoryAllocator() const override {
    static auto* allocator = new PinnedAllocator;
    return allocator;
  }
};

struct SimulatedGuard final : c10::impl::DeviceGuardImplInterface {
  static Stream stream_of(int id) { return Stream(Stream::UNSAFE, Device(kCUDA, id % DEVICES), id); }
  static int index_of(Device device) { return device.has_index() ? device.index() : current_device; }

  DeviceType type() const override { return kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return DEVICES; }
  Device getDevice() const override { return Device(kCUDA, current_device); }
  Device exchangeDevice(Device device) const override {
    auto previous = getDevice();
    setDevice(device);
    return previous;
  }
  void setDevice(Device device) const override {
    TORCH_CHECK(index_of(device) < DEVICES, "CUDA error: invalid device ordinal");
    current_device = index_of(device);
  }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = index_of(device); }

  Stream getStream(Device device) const override { return stream_of(current_streams[index_of(device)]); }
  Stream getDefaultStream(Device device) const override { return stream_of(index_of(device)); }
  Stream getNewStream(Device device, int) const override {
    static std::atomic<int> count;
    return stream_of(DEVICES * ++count + index_of(device));
  }
  Stream getStreamFromGlobalPool(Device device, bool) const override { return getNewStream(device, 0); }
  Stream exchangeStream(Stream stream) const override {
    return stream_of(std::exchange(current_streams[stream.device_index()], stream.id()));
  }

  void record(void** event, const Stream& stream, DeviceIndex, c10::EventFlag) const override {
    delete (Position*)*event;
    *event = new Position(end_of(stream.id()));
  }
  void destroyEvent(void* event, DeviceIndex) const noexcept override { delete (Position*)event; }
  void block(void* event, const Stream& stream) const override {
    if (!event) return;
    Lock lock(mutex);
    auto position = *(Position*)event;
    enqueue(stream.id(), [position] { execute_until(position); });
    queues[stream.id()].idle_at = std::max(queues[stream.id()].idle_at, position.reached_at);
  }
  bool queryEvent(void* event) const override {
    if (!event) return true;
    Lock lock(mutex);
    auto position = *(Position*)event;
    // An event that is only polled completes too, but never at once.
    if (Clock::now() - position.reached_at > std::chrono::milliseconds(1)) complete(position);
    return queues[position.stream].awaited >= position.items && Clock::now() >= position.reached_at;
  }

  void synchronizeEvent(void* event) const override {
    if (event) wait_for(*(Position*)event);
  }
  void synchronizeStream(const Stream& stream) const override { wait_for(end_of(stream.id())); }
  void synchronizeDevice(DeviceIndex index) const override {
    waits++;
    std::vector<Position> ends;
    {
      Lock lock(mutex);
      for (auto& [id, queue] : queues) {
        if (id % DEVICES == index) ends.push_back(end_of(id));
      }
    }
    for (auto position : ends) complete(position);
  }
};

}  // namespace

// Occupies the current stream like a kernel of this duration. The host does not wait.
extern "C" void keep_busy(int milliseconds) {
  Lock lock(mutex);
  int stream = current_streams[current_device];
  queues[stream].idle_at = end_of(stream).reached_at + std::chrono::milliseconds(milliseconds);
}

// How often the calling thread has waited for a device.
extern "C" long host_waits() { return waits; }

namespace at {
C10_REGISTER_CLASS(CUDAHooksRegistry, CUDAHooks, SimulatedHooks);
}
C10_REGISTER_GUARD_IMPL(CUDA, SimulatedGuard);
TORCH_LIBRARY_IMPL(_, CUDA, library) { library.fallback(torch::CppFunction::makeFromBoxedFunction<&launch>()); }
TORCH_LIBRARY_IMPL(aten, CUDA, library) { library.impl("copy_", transfer); }
TORCH_LIBRARY_IMPL(c10d, CUDA, library) {  // Gloo stands in for NCCL
  struct Quiet final : c10::WarningHandler {
    void process(const c10::Warning&) override {}
  } quiet;
  c10::WarningUtils::WarningHandlerGuard replacing_kernels_is_intended(&quiet);
  for (auto* name : {"allreduce_", "broadcast_", "allgather_", "_allgather_base_", "_reduce_scatter_base_", "barrier"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<&launch>());
  }
}
