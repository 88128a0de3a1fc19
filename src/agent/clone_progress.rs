//! The progress of a clone in words. A clone that receives nothing has no time left to estimate.

use std::time::Duration;

use regent_core::id::InstanceName;
use regent_engine::Copied;

/// After this long without data, the text says so.
pub const STALLED_AFTER: Duration = Duration::from_secs(10);

/// `idle` is the time since `copied` last changed.
pub fn text(from: &InstanceName, copied: Copied, elapsed: Duration, idle: Duration) -> String {
    let Copied { bytes, total } = copied;
    let (mib, left) =
        (bytes >> 20, elapsed.as_secs().saturating_mul(total.saturating_sub(bytes)) / bytes.max(1));
    let outlook = match left {
        _ if idle >= STALLED_AFTER => format!(", no data for {} s", idle.as_secs()),
        _ if mib == 0 || total == 0 => String::new(),
        ..90 => format!(", {left} s left"),
        _ => format!(", {} min left", left / 60),
    };
    match bytes.saturating_mul(100).checked_div(total) {
        Some(percent) => format!(
            "clone of {from}: {mib} of {} MiB ({} %){outlook}",
            total >> 20,
            percent.min(99)
        ),
        None => format!("clone of {from}: {mib} MiB so far{outlook}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_that_receives_nothing_gives_no_estimate() {
        let (from, copied) =
            ("pg1".parse().expect("a name"), Copied { bytes: 10 << 20, total: 40 << 20 });
        let after = |idle| text(&from, copied, Duration::from_secs(100), Duration::from_secs(idle));
        assert_eq!(after(1), "clone of pg1: 10 of 40 MiB (25 %), 5 min left");
        assert_eq!(after(60), "clone of pg1: 10 of 40 MiB (25 %), no data for 60 s");
    }
}
