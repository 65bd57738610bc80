//! Safe wrappers for the CUDA driver API. The signatures and constants are those of `cuda.h`, and all exist in CUDA 10.2.
//!
//! Nothing is released: the process exits after one query, and the driver then frees its resources.

use crate::output::Failure;
use libloading::Library;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::mem::ManuallyDrop;
use std::path::Path;
use std::ptr::{null, null_mut};

/// `CUDA_ERROR_SHARED_OBJECT_SYMBOL_NOT_FOUND`.
const SYMBOL_NOT_FOUND: u32 = 302;
/// `CUDA_ERROR_SHARED_OBJECT_INIT_FAILED`.
const LOAD_FAILED: u32 = 303;

const PTX: &str = concat!(include_str!("multiply_add.ptx"), "\0");
const BLOCKS: u32 = 256;
const THREADS_PER_BLOCK: u32 = 256;
/// The number of values that the kernel processes.
pub(super) const VALUES: u32 = BLOCKS * THREADS_PER_BLOCK;

/// `CUcontext`, `CUmodule`, `CUfunction` or `CUstream`.
type Handle = *mut c_void;
/// `CUdeviceptr`.
type DevicePointer = u64;

/// `CUdevice`.
#[derive(Clone, Copy)]
pub(super) struct Device(c_int);

/// `CUdevice_attribute`.
#[derive(Clone, Copy)]
pub(super) enum Attribute {
    Integrated = 18,
    PciBus = 33,
    PciDevice = 34,
    PciDomain = 50,
    ComputeMajor = 75,
    ComputeMinor = 76,
}

/// Calls a function that returns a `CUresult`. Each argument is written as `value => type`. The caller must ensure that
/// the types are those of `cuda.h`, and that the pointers are valid.
macro_rules! call {
    ($cuda:expr, $name:literal $(, $value:expr => $type:ty)*) => {
        match $cuda.library.get::<unsafe extern "C" fn($($type),*) -> c_uint>(concat!($name, "\0").as_bytes()) {
            Ok(function) => $cuda.check($name, function($($value),*)),
            Err(error) => Err(Failure { code: SYMBOL_NOT_FOUND, function: $name, text: loader_message(&error) }),
        }
    };
}

/// The dynamic loader's message, which is the error's innermost cause.
fn loader_message(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), loader_message)
}

pub(super) struct Cuda {
    /// Never unloaded, because the driver starts threads.
    library: ManuallyDrop<Library>,
}

impl Cuda {
    pub(super) fn load(path: &Path) -> Result<Self, Failure> {
        // SAFETY: the library is NVIDIA's libcuda, whose initializers have no preconditions.
        match unsafe { Library::new(path) } {
            Ok(library) => Ok(Self { library: ManuallyDrop::new(library) }),
            Err(error) => Err(Failure { code: LOAD_FAILED, function: "dlopen", text: loader_message(&error) }),
        }
    }

    fn check(&self, function: &'static str, code: c_uint) -> Result<(), Failure> {
        if code == 0 {
            return Ok(());
        }
        Err(Failure { code, function, text: self.error_name(code).unwrap_or_else(|| "unknown error".to_owned()) })
    }

    fn error_name(&self, code: c_uint) -> Option<String> {
        type GetErrorName = unsafe extern "C" fn(c_uint, *mut *const c_char) -> c_uint;
        let mut name = null();
        // SAFETY: the signature is that of cuda.h. On success, `name` points to a static C string.
        unsafe {
            let function = self.library.get::<GetErrorName>(b"cuGetErrorName\0".as_slice()).ok()?;
            let is_known = function(code, &raw mut name) == 0 && !name.is_null();
            is_known.then(|| CStr::from_ptr(name).to_string_lossy().into_owned())
        }
    }

    pub(super) fn init(&self) -> Result<(), Failure> {
        // SAFETY: the call takes no pointers.
        unsafe { call!(self, "cuInit", 0 => c_uint) }
    }

    /// The newest CUDA version that the library supports, such as 12080. It does not need [`Cuda::init`].
    pub(super) fn version(&self) -> Result<c_int, Failure> {
        let mut version = 0;
        // SAFETY: the call writes one integer.
        unsafe { call!(self, "cuDriverGetVersion", &raw mut version => *mut c_int) }?;
        Ok(version)
    }

    pub(super) fn device_count(&self) -> Result<c_int, Failure> {
        let mut count = 0;
        // SAFETY: the call writes one integer.
        unsafe { call!(self, "cuDeviceGetCount", &raw mut count => *mut c_int) }?;
        Ok(count)
    }

    pub(super) fn device(&self, index: c_int) -> Result<Device, Failure> {
        let mut device = 0;
        // SAFETY: the call writes one integer.
        unsafe { call!(self, "cuDeviceGet", &raw mut device => *mut c_int, index => c_int) }?;
        Ok(Device(device))
    }

    pub(super) fn name(&self, device: Device) -> Result<String, Failure> {
        let mut name = [0_u8; 256];
        let buffer = name.as_mut_ptr().cast();
        // SAFETY: the call writes at most 255 bytes.
        unsafe { call!(self, "cuDeviceGetName", buffer => *mut c_char, 255 => c_int, device.0 => c_int) }?;
        Ok(CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy().into_owned())
    }

    pub(super) fn uuid(&self, device: Device) -> Result<[u8; 16], Failure> {
        let mut uuid = [0; 16];
        // SAFETY: a `CUuuid` is 16 bytes.
        unsafe { call!(self, "cuDeviceGetUuid", &raw mut uuid => *mut [u8; 16], device.0 => c_int) }?;
        Ok(uuid)
    }

    pub(super) fn total_memory(&self, device: Device) -> Result<usize, Failure> {
        let mut bytes = 0;
        // SAFETY: the call writes one `size_t`.
        unsafe { call!(self, "cuDeviceTotalMem_v2", &raw mut bytes => *mut usize, device.0 => c_int) }?;
        Ok(bytes)
    }

    pub(super) fn attribute(&self, device: Device, attribute: Attribute) -> Result<c_int, Failure> {
        let (mut value, id) = (0, attribute as c_uint);
        // SAFETY: the call writes one integer.
        unsafe { call!(self, "cuDeviceGetAttribute", &raw mut value => *mut c_int, id => c_uint, device.0 => c_int) }?;
        Ok(value)
    }

    /// Makes the device's primary context current on this thread, as the CUDA runtime does.
    pub(super) fn use_primary_context(&self, device: Device) -> Result<(), Failure> {
        let mut context = null_mut();
        // SAFETY: the first call writes one handle, which the second call takes.
        unsafe {
            call!(self, "cuDevicePrimaryCtxRetain", &raw mut context => *mut Handle, device.0 => c_int)?;
            call!(self, "cuCtxSetCurrent", context => Handle)
        }
    }

    /// Compiles the embedded PTX for the current context.
    pub(super) fn load_kernel(&self) -> Result<Kernel<'_>, Failure> {
        let (mut module, mut function) = (null_mut(), null_mut());
        // SAFETY: both strings end with NUL, and each call writes one handle.
        unsafe {
            call!(self, "cuModuleLoadData", &raw mut module => *mut Handle, PTX.as_ptr().cast() => *const c_void)?;
            call!(self, "cuModuleGetFunction",
                &raw mut function => *mut Handle, module => Handle, c"multiply_add".as_ptr() => *const c_char)?;
        }
        Ok(Kernel { cuda: self, function })
    }
}

/// The kernel in `multiply_add.ptx`.
pub(super) struct Kernel<'a> {
    cuda: &'a Cuda,
    function: Handle,
}

impl Kernel<'_> {
    /// Copies [`VALUES`] values to the GPU, runs the kernel on them and returns the result.
    pub(super) fn run(&self, input: &[u32]) -> Result<Vec<u32>, Failure> {
        let mut values = input.to_vec();
        values.resize(VALUES as usize, 0);
        let (cuda, bytes, host) = (self.cuda, size_of_val(values.as_slice()), values.as_mut_ptr().cast::<c_void>());
        let mut device: DevicePointer = 0;
        // SAFETY: both buffers have `bytes` bytes, one value for each thread. The kernel's only parameter is the device
        // pointer, and `cuLaunchKernel` copies it before it returns.
        unsafe {
            call!(cuda, "cuMemAlloc_v2", &raw mut device => *mut DevicePointer, bytes => usize)?;
            call!(cuda, "cuMemcpyHtoD_v2", device => DevicePointer, host => *const c_void, bytes => usize)?;
            let mut parameters = [(&raw mut device).cast::<c_void>()];
            call!(cuda, "cuLaunchKernel", self.function => Handle,
                BLOCKS => c_uint, 1 => c_uint, 1 => c_uint,
                THREADS_PER_BLOCK => c_uint, 1 => c_uint, 1 => c_uint,
                0 => c_uint, null_mut() => Handle,
                parameters.as_mut_ptr() => *mut *mut c_void, null_mut() => *mut *mut c_void)?;
            call!(cuda, "cuCtxSynchronize")?;
            call!(cuda, "cuMemcpyDtoH_v2", host => *mut c_void, device => DevicePointer, bytes => usize)?;
        }
        Ok(values)
    }
}
