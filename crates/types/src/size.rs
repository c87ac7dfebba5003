//! Parses the sizes and rates that all Bellwether programs accept.

use crate::text::excerpt;

/// The size of a raw disk is a multiple of this.
pub const SECTOR_BYTES: u64 = 512;
/// The largest size in MiB whose number of bytes fits into 64 bits.
pub const SIZE_MIB_MAX: u64 = u64::MAX >> 20;
/// The most decimal places, enough for one MiB written in TiB. This also keeps the divisor within 128 bits.
const DECIMALS_MAX: usize = 20;

/// Whether a file system has less than a hundredth and less than 64 MiB free. File systems refuse writes before they
/// report no free space at all.
pub fn is_full(free_bytes: u64, total_bytes: u64) -> bool {
    free_bytes < (total_bytes / 100).min(64 << 20)
}

/// Parses a size into MiB: `256M`, `1.5G`, `1T`, `2 GiB`, or a plain number of MiB.
///
/// Units are binary and case-insensitive. `GB` and the like are rejected, because they can mean either 1000 MB or
/// 1024 MiB. A size that is not a whole number of MiB is rejected, never rounded.
pub fn parse_mib(text: &str) -> Result<u64, String> {
    let refuse = |reason: &str| format!("`{}` {reason}", excerpt(text));
    let (kib, is_exact) = parse_kib(text)?;
    let mib = u64::try_from(kib / 1024).ok().filter(|mib| *mib <= SIZE_MIB_MAX);
    let mib = mib.ok_or_else(|| refuse("is too large"))?;
    if !is_exact || !kib.is_multiple_of(1024) {
        // Suggest an even number of MiB, because guest memory comes in steps of 2 MiB.
        let larger = (mib + 1).next_multiple_of(2);
        return Err(refuse(&format!("does not come to whole MiB; write {larger}M, for example")));
    }
    Ok(mib)
}

/// A size of memory in MiB, written as for [`parse_mib`]; never 0.
pub fn parse_memory_mib(text: &str) -> Result<u64, String> {
    match parse_mib(text)? {
        0 => Err("the size must be greater than 0".into()),
        mib => Ok(mib),
    }
}

/// Parses a size into KiB, rounded down, and says whether that number is exact.
fn parse_kib(text: &str) -> Result<(u128, bool), String> {
    let refuse = |reason: &str| format!("`{}` {reason}", excerpt(text));
    let not_a_size = || refuse("is not a size; write it like 256M, 1.5G or 1T");
    let trimmed = text.trim();
    let is_numeric = |character: char| character.is_ascii_digit() || ".,".contains(character);
    let (number, unit) =
        trimmed.split_at(trimmed.find(|c| !is_numeric(c)).unwrap_or(trimmed.len()));
    if number.contains(',') {
        return Err(refuse("has a comma; write it like 1.5G or 1536M"));
    }
    let (whole, decimals) = number.split_once('.').unwrap_or((number, "0"));
    let whole: u64 = whole.parse().map_err(|_| not_a_size())?;
    let numerator: u128 = decimals.parse().map_err(|_| not_a_size())?;
    if decimals.len() > DECIMALS_MAX {
        return Err(not_a_size());
    }
    let unit_kib = unit_kib(unit.trim_start()).map_err(refuse)?;
    let divisor = 10_u128.pow(decimals.len() as u32);
    let fraction = numerator * unit_kib;
    Ok((u128::from(whole) * unit_kib + fraction / divisor, fraction.is_multiple_of(divisor)))
}

fn unit_kib(unit: &str) -> Result<u128, &'static str> {
    match unit.to_ascii_lowercase().as_str() {
        "k" | "ki" | "kib" => Ok(1),
        "" | "m" | "mi" | "mib" => Ok(1 << 10),
        "g" | "gi" | "gib" => Ok(1 << 20),
        "t" | "ti" | "tib" => Ok(1 << 30),
        "kb" | "mb" | "gb" | "tb" => {
            Err("is ambiguous; sizes are binary here, so write M, G or T (or MiB, GiB, TiB)")
        }
        _ => Err("has an unknown unit; sizes come in whole MiB, like 256M, 1.5G or 1T"),
    }
}

/// A rate from `512K`, `1.5M`, `1GiB/s` or a plain number of MiB; 0 stands for no limit.
pub fn bytes_per_s(text: &str) -> Result<u64, String> {
    let lower = text.trim().to_ascii_lowercase();
    let size = lower.strip_suffix("/s").unwrap_or(&lower);
    let refuse = |reason: &str| format!("`{}` {reason}", excerpt(text));
    let (kib, is_exact) =
        parse_kib(size).map_err(|_| refuse("is not a rate; write it like 512K, 1.5M or 1G"))?;
    let bytes = u64::try_from(kib << 10).map_err(|_| refuse("is too large; 0 is no limit"))?;
    if !is_exact {
        let larger = kib + 1;
        return Err(refuse(&format!("does not come to whole KiB/s; write {larger}K, for example")));
    }
    Ok(bytes)
}

/// A rate that the cluster stores in whole MiB/s, written as for [`bytes_per_s`].
pub fn mib_per_s(text: &str) -> Result<u32, String> {
    // The error of `bytes_per_s` would suggest rates in KiB, which are refused here.
    let whole = bytes_per_s(text).ok().filter(|bytes| bytes.is_multiple_of(1 << 20));
    let bytes = whole.ok_or_else(|| {
        format!("`{}` is not a whole number of MiB/s; write it like 50M or 1G", excerpt(text))
    })?;
    u32::try_from(bytes >> 20)
        .map_err(|_| format!("`{}` is too large; 0 is no limit", excerpt(text)))
}

/// Parses a rate such as `100Mbit` or `10Gbit/s` into whole Mbit/s, which the cluster stores. 0 means no limit.
///
/// A rate in bytes, written as for [`bytes_per_s`], must equal a whole number of Mbit/s. It is never rounded, because
/// `100M` may have been meant as 100 Mbit/s.
pub(crate) fn mbit_per_s(text: &str) -> Result<u32, String> {
    const BYTES_PER_MBIT: u64 = 125_000;
    let refuse = |reason: &str| format!("`{}` {reason}", excerpt(text));
    let not_a_rate =
        || refuse("is not a rate; write a whole number of Mbit or Gbit, like 100Mbit or 10Gbit");
    let lower = text.trim().to_ascii_lowercase();
    let mbit: u64 = match split_unit(lower.strip_suffix("/s").unwrap_or(&lower)) {
        (number, "mbit") => number.parse().map_err(|_| not_a_rate())?,
        (number, "gbit") => number.parse::<u64>().map_err(|_| not_a_rate())?.saturating_mul(1000),
        _ => {
            let bytes = bytes_per_s(text).map_err(|_| not_a_rate())?;
            if !bytes.is_multiple_of(BYTES_PER_MBIT) {
                if let (number, "") = split_unit(text) {
                    return Err(refuse(&format!("has no unit; write {}Mbit", excerpt(number))));
                }
                let near = (bytes / BYTES_PER_MBIT).max(1);
                return Err(refuse(&format!(
                    "is a rate in bytes, and does not come to whole Mbit/s; \
                     write it in Mbit: {near}Mbit is about the same rate"
                )));
            }
            bytes / BYTES_PER_MBIT
        }
    };
    u32::try_from(mbit).map_err(|_| refuse("is too large; 0 is no limit"))
}

/// Splits a text into its leading digits and the unit that follows them.
pub fn split_unit(text: &str) -> (&str, &str) {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    (&text[..end], text[end..].trim_start())
}

/// A size for messages, such as `1.5 GiB`.
pub fn describe(bytes: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let Some((unit, shift)) = units.into_iter().find(|(_, shift)| bytes >> shift > 0) else {
        return format!("{bytes} bytes");
    };
    match (u128::from(bytes) * 10) >> shift {
        tenths if tenths % 10 == 0 => format!("{} {unit}", tenths / 10),
        tenths => format!("{}.{} {unit}", tenths / 10, tenths % 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_parsed_with_common_units_and_fractions() {
        for (text, mib) in [
            ("256", 256),
            ("0", 0),
            ("256M", 256),
            (" 512 m ", 512),
            ("1200MiB", 1200),
            ("1.5G", 1536),
            ("0.25gib", 256),
            ("2.0Gi", 2048),
            ("1T", 1 << 20),
            ("0.00000095367431640625T", 1),
            ("2097152KiB", 2048),
        ] {
            assert_eq!(parse_mib(text), Ok(mib), "{text}");
        }
    }

    #[test]
    fn an_invalid_size_is_refused_with_its_cause() {
        for (text, cause) in [
            ("", "not a size"),
            ("G", "not a size"),
            ("-1G", "not a size"),
            ("1.G", "not a size"),
            ("1.2.3G", "not a size"),
            ("1,5G", "comma"),
            ("1.3G", "write 1332M"),
            ("1.5", "whole MiB"),
            ("1.0000000001G", "whole MiB"),
            ("1GB", "binary"),
            ("1X", "unknown unit"),
            ("17592186044416M", "too large"),
            ("18446744073709551615.99999999999999999999T", "too large"),
        ] {
            let error = parse_mib(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
        assert!(parse_mib(&"9".repeat(900_000)).unwrap_err().len() < 200);
    }

    #[test]
    fn rates_are_binary_bytes() {
        for (text, rate) in [("512K", 512 << 10), ("50", 50 << 20), ("1.5 GiB/s", 3 << 29)] {
            assert_eq!(bytes_per_s(text), Ok(rate), "{text}");
        }
        for bad in ["", "100Mbit", "100Mb/s", "-1M", "99999999999999999K"] {
            assert!(bytes_per_s(bad).is_err(), "{bad}");
        }
        assert_eq!(bytes_per_s("1.5M"), Ok(1536 << 10));
        assert!(bytes_per_s("0.0001M").unwrap_err().contains("write 1K"));
        assert_eq!((mib_per_s("1G"), mib_per_s("0")), (Ok(1024), Ok(0)));
        // Rounding this rate down would give 0, which means no limit.
        assert!(mib_per_s("512K").unwrap_err().contains("whole number"));
        for bad in ["1.5M", "100Mbit"] {
            assert!(
                mib_per_s(bad).unwrap_err().ends_with("MiB/s; write it like 50M or 1G"),
                "{bad}"
            );
        }
    }

    #[test]
    fn a_rate_in_mbit_is_never_rounded() {
        for (text, mbit) in [("100Mbit", 100), ("10 gbit/s", 10_000), ("15625K", 128), ("0", 0)] {
            assert_eq!(mbit_per_s(text), Ok(mbit), "{text}");
        }
        for (text, cause) in [
            ("50M", "419Mbit"),
            ("100", "write 100Mbit"),
            ("1K", " 1Mbit"),
            ("2.5Gbit", "whole number"),
            ("Mbit", "not a rate"),
            ("18446744073709551615Gbit", "too large"),
        ] {
            let error = mbit_per_s(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
