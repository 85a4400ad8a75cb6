//! Rejects YAML text that would be too costly to parse.
//!
//! The YAML library scans a whole document before it hands out the first value, so the limits in `parse` come too late
//! for these costs: each token takes time in proportion to the open `[` and `{` around it, each tag copies the prefix of
//! its `%TAG` directive, and each alias of a number parses its digits again.

use super::{Exceeded, MAX_DEPTH, ParseError};

/// Consecutive digits in a document that may have aliases.
pub(super) const MAX_DIGITS: usize = 1024;

const LINE_BREAKS: [char; 5] = ['\n', '\r', '\u{85}', '\u{2028}', '\u{2029}'];
const BYTE_ORDER_MARK: char = '\u{feff}';

pub(super) fn check(text: &str) -> Result<(), ParseError> {
    let refuse = |what: String| Err(ParseError::Syntax(format!("{what}; send the object as JSON")));
    if text.split(LINE_BREAKS).any(|line| line.trim_start_matches(BYTE_ORDER_MARK).starts_with("%TAG")) {
        return refuse("%TAG directives are not supported".to_owned());
    }
    let has_aliases = text.contains('&') && text.contains('*');
    if has_aliases && text.as_bytes().split(|byte| !byte.is_ascii_digit()).any(|digits| digits.len() > MAX_DIGITS) {
        return refuse(format!("a document with aliases may have at most {MAX_DIGITS} digits in a row"));
    }
    if flow_depth_exceeds(text, MAX_DEPTH) {
        return refuse(Exceeded::Depth.to_string());
    }
    Ok(())
}

/// Where a scanner can be inside a flow collection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    BetweenTokens,
    Plain,
    PlainAfterBlank,
    PlainAfterColon,
    SingleQuoted,
    DoubleQuoted,
    Escape,
    Comment,
    Anchor,
    Tag,
    VerbatimTag,
}

impl State {
    /// The state after `c`, and the change in depth. Text that YAML forbids ends the parse, so any answer will do for it.
    fn next(self, c: char) -> (State, isize) {
        let blank = c == ' ' || c == '\t' || LINE_BREAKS.contains(&c);
        let next = match (self, c) {
            (State::SingleQuoted, '\'') | (State::DoubleQuoted, '"') | (State::Tag, ',') => State::BetweenTokens,
            (State::DoubleQuoted, '\\') => State::Escape,
            (State::Escape, _) => State::DoubleQuoted,
            (State::Comment, _) if LINE_BREAKS.contains(&c) => State::BetweenTokens,
            (State::Tag, '<') => State::VerbatimTag,
            (State::VerbatimTag, '>') => State::Tag,
            (State::Tag | State::PlainAfterColon | State::BetweenTokens, _) if blank => State::BetweenTokens,
            (State::SingleQuoted | State::DoubleQuoted | State::Comment | State::Tag | State::VerbatimTag, _) => self,
            (_, '[' | '{') => return (State::BetweenTokens, 1),
            (_, ']' | '}') => return (State::BetweenTokens, -1),
            (_, ',') | (State::BetweenTokens, '?' | ':') => State::BetweenTokens,
            (State::Anchor, _) if c.is_ascii_alphanumeric() || c == '-' || c == '_' => State::Anchor,
            (State::Anchor, _) => State::BetweenTokens,
            (State::BetweenTokens | State::PlainAfterBlank, '#') => State::Comment,
            (State::BetweenTokens, '\'') => State::SingleQuoted,
            (State::BetweenTokens, '"') => State::DoubleQuoted,
            (State::BetweenTokens, '&' | '*') => State::Anchor,
            (State::BetweenTokens, '!') => State::Tag,
            (_, ':') => State::PlainAfterColon,
            _ if blank => State::PlainAfterBlank,
            _ => State::Plain,
        };
        (next, 0)
    }
}

/// Whether flow collections may be nested deeper than `limit`.
///
/// Whether a bracket in block context opens a collection depends on indentation. So every bracket is assumed to open one,
/// and all these readings are followed at once; of those in the same state, only the deepest matters. The result can err
/// only towards true: for text with more than `limit` unclosed brackets in its block scalars and comments.
pub(super) fn flow_depth_exceeds(text: &str, limit: usize) -> bool {
    let (mut readings, mut next) = (Vec::<(State, usize)>::new(), Vec::<(State, usize)>::new());
    let mut line_start = true;
    for c in text.chars() {
        let opened = matches!(c, '[' | '{').then_some((State::BetweenTokens, 1));
        let continued = readings.drain(..).map(|(state, depth)| match state {
            State::BetweenTokens if line_start && c == BYTE_ORDER_MARK => (state, depth),
            _ => {
                let (state, change) = state.next(c);
                (state, depth.saturating_add_signed(change))
            }
        });
        for (state, depth) in continued.chain(opened).filter(|(_, depth)| *depth > 0) {
            if depth > limit {
                return true;
            }
            match next.iter_mut().find(|(known, _)| *known == state) {
                Some((_, deepest)) => *deepest = depth.max(*deepest),
                None => next.push((state, depth)),
            }
        }
        std::mem::swap(&mut readings, &mut next);
        line_start = LINE_BREAKS.contains(&c);
    }
    false
}
