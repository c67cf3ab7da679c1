//! Fairness: memory budgets, rate limits, tenants and priorities.

#[cfg(test)]
mod bounds_test;
pub(super) mod budget;
pub(super) mod local_limit;
pub(super) mod overdraft;
#[cfg(test)]
mod priorities_test;
pub(super) mod priority_classes;
#[cfg(test)]
mod tenant_limits_test;
pub(super) mod tenants;
pub(super) mod token_bucket;
pub(super) mod window;
