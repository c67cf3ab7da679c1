//! Estimates how long a pattern takes to compile because it ignores case.
//!
//! The compiler looks up each character of each class, and cannot be interrupted. `(?i)[\w\W]` has a million of them.

/// The cost of a class with about 100,000 characters, which takes some milliseconds.
const LARGE_CLASS: usize = 1;
/// The cost of a class that may have all characters.
const HUGE_CLASS: usize = 8;
/// The cost of all patterns of a schema, which take about a second.
pub(super) const COST_MAX: usize = 12 * HUGE_CLASS;

/// An upper bound. A class within a class is looked at again for each pair of brackets around it.
pub(super) fn cost(pattern: &str) -> usize {
    let sets_flag =
        |group: &str| group.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'i');
    if !pattern.split("(?").skip(1).any(sets_flag) {
        return 0;
    }
    let mut characters = pattern.chars().peekable();
    let mut depth = 0_usize;
    let mut cost = 0;
    while let Some(character) = characters.next() {
        cost += match character {
            '\\' => match characters.next() {
                Some('p' | 'P') => HUGE_CLASS * (depth + 1),
                Some('W' | 'S' | 'D' | 'U') => HUGE_CLASS * depth,
                Some('x' | 'u') if characters.peek() == Some(&'{') => HUGE_CLASS * depth,
                Some('w' | 'u') => LARGE_CLASS * depth,
                _ => 0,
            },
            '[' => {
                depth += 1;
                // In `[]a]` and `[^]a]`, the first bracket is a member.
                let is_negated = characters.next_if_eq(&'^').is_some();
                characters.next_if_eq(&']');
                if is_negated { HUGE_CLASS * (depth - 1) } else { 0 }
            }
            ':' if characters.peek() == Some(&'^') => HUGE_CLASS * depth,
            ']' => {
                depth = depth.saturating_sub(1);
                0
            }
            '-' => match characters.peek() {
                Some('\u{10000}'..) => HUGE_CLASS * depth,
                Some('\u{1000}'..) => LARGE_CLASS * depth,
                _ => 0,
            },
            _ => 0,
        };
    }
    cost
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_classes_that_ignore_case_have_a_cost() {
        for free in [r"[\w\W]\p{L}", r"(?i)^[a-z0-9][^ /]*\W\S$", r"(?<id>[\s\S])", "(?i)[а-яё]"]
        {
            assert_eq!(cost(free), 0, "{free}");
        }
        for huge in [
            r"[\s\S]",
            r"\p{Any}",
            r"[a-\x{10ffff}]",
            "[a-\u{10ffff}]",
            "[[^a]b]",
            "[[:^alpha:]]",
            r"[]\W]",
        ] {
            assert!(cost(&format!("(?si:{huge})")) >= HUGE_CLASS, "{huge}");
        }
    }
}
