//! Decisions on small states.
