//! Lets `\w` in a pattern match the letters of all scripts, as it does in Python. In JSON Schema, it matches only ASCII.
//!
//! Every character from the first letter beyond ASCII on counts as a letter. The exact class takes so much memory
//! that a pattern such as `\w{8}` would exceed its limit.

/// The replacement of `\w`.
const WORD: &str = "[\u{aa}-\u{10ffff}\\w]";
/// The replacement of `\w` in a class.
const WORD_IN_CLASS: &str = "\u{aa}-\u{10ffff}\\w";
/// The replacement of `\W` in a negated class. `[^\W\d]` is the usual way to ask for a letter.
const NO_WORD_IN_CLASS: &str = "\0-/:-@\\[-\\^`\\{-\u{a9}";

/// A pattern that matches all texts that `pattern` matches, and such texts with other letters.
pub(crate) fn widen(pattern: &str) -> String {
    enum Place {
        Outside,
        Class,
        NegatedClass,
    }
    let mut wide = String::new();
    let mut place = Place::Outside;
    let mut characters = pattern.chars().peekable();
    while let Some(character) = characters.next() {
        if character == '\\' {
            match (characters.next(), &place) {
                (Some('w'), Place::Outside) => wide.push_str(WORD),
                (Some('w'), Place::Class) => wide.push_str(WORD_IN_CLASS),
                (Some('W'), Place::NegatedClass) => wide.push_str(NO_WORD_IN_CLASS),
                (escaped, _) => wide.extend([character].into_iter().chain(escaped)),
            }
            continue;
        }
        wide.push(character);
        place = match (character, place) {
            ('[', Place::Outside) if characters.peek() == Some(&'^') => Place::NegatedClass,
            ('[', Place::Outside) => Place::Class,
            (']', _) => Place::Outside,
            (_, same) => same,
        };
    }
    wide
}

/// Undoes [`widen`], for a message.
pub(crate) fn as_written(pattern: &str) -> String {
    pattern.replace(WORD, r"\w").replace(WORD_IN_CLASS, r"\w").replace(NO_WORD_IN_CLASS, r"\W")
}
