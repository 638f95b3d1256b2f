//! Sizes as people read them.

use std::fmt;

/// A number of bytes; shown as `210 MB` or `1.2 TB`, with two digits at least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ByteSize(pub u64);

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut tenths = self.0.div_ceil(100_000);
        for unit in ["MB", "GB", "TB"] {
            if tenths < 100 {
                return write!(f, "{}.{} {unit}", tenths / 10, tenths % 10);
            }
            if tenths < 10_000 || unit == "TB" {
                return write!(f, "{} {unit}", tenths / 10);
            }
            tenths /= 1000;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_the_digits_that_tell_something() {
        let shown = |bytes: u64| ByteSize(bytes).to_string();
        assert_eq!(shown(0), "0.0 MB");
        assert_eq!(shown(1), "0.1 MB", "not nothing");
        assert_eq!(shown(64 << 20), "67 MB");
        assert_eq!(shown(1_234_000_000), "1.2 GB");
        assert_eq!(shown(20_000_000_000), "20 GB");
        assert_eq!(shown(5_200_000_000_000_000), "5200 TB");
    }
}
