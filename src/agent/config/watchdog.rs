//! Validates the table `watchdog` of the agent's configuration.

use std::os::unix::fs::{FileTypeExt, MetadataExt};

use super::{AgentConfigError, WatchdogConfig};

impl WatchdogConfig {
    /// Checks that the watchdog device is writable and has the configured timeout. The device is
    /// not opened, because that would start its timer.
    pub(super) fn check(&self) -> Result<(), AgentConfigError> {
        let value =
            |field, problem: String, fix| Err(AgentConfigError::Value { field, problem, fix });
        let (device, timeout_ms) = (&self.device, self.timeout_ms);
        if !(1_000..=60_000).contains(&timeout_ms) || timeout_ms % 1_000 != 0 {
            let problem = format!("{timeout_ms} ms is not a valid watchdog timeout");
            return value("watchdog.timeout_ms", problem, "use whole seconds, 1000 to 60000");
        }
        let kind = match std::fs::metadata(device) {
            Ok(found) => found,
            Err(error) => {
                let problem = format!("{}: {error}", device.display());
                return value(
                    "watchdog.device",
                    problem,
                    "specify the device, such as /dev/watchdog",
                );
            }
        };
        // Tests use a named pipe in place of the device.
        if !kind.file_type().is_char_device() && !kind.file_type().is_fifo() {
            let problem = format!("{} is not a device", device.display());
            return value("watchdog.device", problem, "specify the device, such as /dev/watchdog");
        }
        if let Err(error) = rustix::fs::access(device, rustix::fs::Access::WRITE_OK) {
            let problem = format!("{} cannot be written: {error}", device.display());
            return value(
                "watchdog.device",
                problem,
                "give the agent's user write access, for example with a udev rule",
            );
        }
        match Self::device_timeout_ms(&kind) {
            Some(set_ms) if set_ms != timeout_ms => {
                let problem =
                    format!("it is {timeout_ms} ms, but the device's timeout is {set_ms} ms");
                return value(
                    "watchdog.timeout_ms",
                    problem,
                    "set both to the same value (wdctl -s sets the device's)",
                );
            }
            None if kind.file_type().is_char_device() => tracing::warn!(
                device = %device.display(),
                "cannot read the watchdog's timeout; make sure that it is {timeout_ms} ms"
            ),
            _ => {}
        }
        Ok(())
    }

    /// Returns the device's actual timeout, if the kernel exposes it in sysfs.
    fn device_timeout_ms(device: &std::fs::Metadata) -> Option<u64> {
        let (major, minor) = (rustix::fs::major(device.rdev()), rustix::fs::minor(device.rdev()));
        let own = format!("/sys/dev/char/{major}:{minor}/timeout");
        // The legacy `/dev/watchdog` (device 10:130) is an alias of the first watchdog.
        let first = (major, minor) == (10, 130);
        let first = first.then_some("/sys/class/watchdog/watchdog0/timeout");
        let text =
            std::fs::read_to_string(own).ok().or_else(|| std::fs::read_to_string(first?).ok())?;
        text.trim().parse::<u64>().ok().map(|seconds| seconds.saturating_mul(1_000))
    }
}
