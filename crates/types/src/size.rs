//! Parses the memory and disk sizes that all Bellwether programs accept.

use crate::text::excerpt;

/// The size of a raw disk is a multiple of this.
pub const SECTOR_BYTES: u64 = 512;
/// The largest size in MiB whose number of bytes fits into 64 bits.
pub const SIZE_MIB_MAX: u64 = u64::MAX >> 20;
/// The most decimal places, enough for one MiB written in TiB. This also keeps the divisor within 128 bits.
const DECIMALS_MAX: usize = 20;

/// Parses a size into MiB: `256M`, `1.5G`, `1T`, `2 GiB`, or a plain number of MiB.
///
/// Units are binary and case-insensitive. `GB` and the like are rejected, because they can mean either 1000 MB or
/// 1024 MiB. A size that is not a whole number of MiB is rejected, never rounded.
pub fn parse_mib(text: &str) -> Result<u64, String> {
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
    let kib = u128::from(whole) * unit_kib + fraction / divisor;
    let mib = u64::try_from(kib / 1024).ok().filter(|mib| *mib <= SIZE_MIB_MAX);
    let mib = mib.ok_or_else(|| refuse("is too large"))?;
    if !fraction.is_multiple_of(divisor) || !kib.is_multiple_of(1024) {
        // Suggest an even number of MiB, because guest memory comes in steps of 2 MiB.
        let larger = (mib + 1).next_multiple_of(2);
        return Err(refuse(&format!("does not come to whole MiB; write {larger}M, for example")));
    }
    Ok(mib)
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
    fn the_usual_spellings_are_accepted() {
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
    fn a_refusal_names_the_cause() {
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
}
