//! Resolves a field that is a number of pods or a percentage, such as `maxUnavailable`.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// An absolute number or a percentage of `of`. The default is 25%.
pub(crate) fn resolve(given: Option<&IntOrString>, of: i32, up: bool) -> i32 {
    let percent = match given {
        Some(IntOrString::Int(number)) => return (*number).max(0),
        Some(IntOrString::String(text)) => text.trim_end_matches('%').parse::<i64>().unwrap_or(0).max(0),
        None => 25,
    };
    let hundredths = i64::from(of) * percent;
    i32::try_from(if up { (hundredths + 99) / 100 } else { hundredths / 100 }).unwrap_or(i32::MAX)
}
