//! Background verification, and compactions that hang.
