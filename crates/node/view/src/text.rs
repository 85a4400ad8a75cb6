//! Sizes, times and shell words as text.

/// Formats bytes in the largest binary unit that gives a value of at least 1.
#[must_use]
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 || value.fract() == 0.0 {
        format!("{value:.0} {}", UNITS[unit])
    } else {
        format!("{value:.1} {}", UNITS[unit])
    }
}

/// Formats a duration in at most two units.
#[must_use]
pub fn duration(seconds: u64) -> String {
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (h @ 72.., ..) => format!("{} days", h / 24),
        (0, 0, s) => format!("{s} s"),
        (0, m, s) => format!("{m} min {s} s"),
        (h, m, _) => format!("{h} h {m} min"),
    }
}

/// Formats the time since the Unix time `at_s`; 0 means never.
#[must_use]
pub fn age(now_s: u64, at_s: u64) -> String {
    match now_s.saturating_sub(at_s) {
        _ if at_s == 0 => "never".to_owned(),
        seconds @ 0..60 => format!("{seconds}s ago"),
        seconds @ 60..3600 => format!("{}m ago", seconds / 60),
        seconds @ 3600..172_800 => format!("{}h ago", seconds / 3600),
        seconds => format!("{}d ago", seconds / 86_400),
    }
}

/// One word for a POSIX shell.
#[must_use]
pub fn quote(word: &str) -> String {
    // zsh expands a leading `=` to the path of a program.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:,=@+".contains(c);
    match !word.is_empty() && !word.starts_with('=') && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_use_the_largest_unit() {
        assert_eq!([size(10 << 30), size(1_600), size(0)], ["10 GiB", "1.6 KiB", "0 B"]);
        assert_eq!([59, 61, 3660, 72 * 3600].map(duration), ["59 s", "1 min 1 s", "1 h 1 min", "3 days"]);
        assert_eq!([age(100, 0), age(100, 200), age(7300, 100)], ["never", "0s ago", "2h ago"]);
    }

    #[test]
    fn a_shell_reads_a_quoted_word_unchanged() {
        assert_eq!(quote("db@snap-1"), "db@snap-1");
        for word in ["", "a b", "it's", "$(echo x)", "`echo x`", "~", "*", "a;b", "\\", "\"", "=ls", "#x", "é"] {
            let line = format!("printf '%s|' {}", quote(word));
            let output = std::process::Command::new("sh").args(["-c", &line]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{word}|"));
        }
    }
}
