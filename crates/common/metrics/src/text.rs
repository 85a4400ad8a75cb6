//! Writes gauges in the text format, for metrics that are rendered once and served many times.

use std::fmt::{Display, Write};

use crate::escape_label;

/// Part of a metrics page. It adds the prefix `cairn_` to names and the label `role` to series, and escapes label values.
#[derive(Debug)]
pub struct Gauges {
    role: &'static str,
    text: String,
}

impl Gauges {
    /// An empty part of the page of a daemon with this role.
    #[must_use]
    pub fn new(role: &'static str) -> Self {
        Self { role, text: String::new() }
    }

    /// Adds a gauge that has one series.
    pub fn single(&mut self, name: &str, help: &str, value: impl Display) {
        self.family(name, help, [], [([""; 0], value)]);
    }

    /// Adds a gauge with these labels. Each series has a value for every label, and a number.
    pub fn family<const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        labels: [&str; N],
        series: impl IntoIterator<Item = ([impl AsRef<str>; N], impl Display)>,
    ) {
        // Writing into a string does not fail.
        let _ = writeln!(self.text, "# HELP cairn_{name} {help}\n# TYPE cairn_{name} gauge");
        for (values, number) in series {
            let _ = write!(self.text, "cairn_{name}{{role=\"{}\"", self.role);
            for (label, value) in labels.iter().zip(values) {
                let _ = write!(self.text, ",{label}=\"{}\"", escape_label(value.as_ref()));
            }
            let _ = writeln!(self.text, "}} {number}");
        }
    }

    /// The text, without the line that ends a page.
    #[must_use]
    pub fn finish(self) -> String {
        self.text
    }
}

#[cfg(test)]
mod tests {
    use super::Gauges;

    #[test]
    fn series_have_the_prefix_the_role_and_escaped_values() {
        let mut gauges = Gauges::new("meta");
        gauges.family("size", "Size", ["volume"], [(["a\"b"], 7)]);
        let expected =
            "# HELP cairn_size Size\n# TYPE cairn_size gauge\ncairn_size{role=\"meta\",volume=\"a\\\"b\"} 7\n";
        assert_eq!(gauges.finish(), expected);
    }
}
