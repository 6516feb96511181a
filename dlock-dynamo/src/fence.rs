//! Protects items in your own DynamoDB table against reads and writes by a holder that has lost its lock.
//!
//! A holder may lose its lock without noticing. The item therefore stores the largest fencing token, and requests with
//! a smaller token fail. Send the token with reads as well as writes. Otherwise, the previous holder could still write
//! after the new holder's read, and the new holder would overwrite that write.
//!
//! [`Fence`] returns the expressions for such requests as text, so it works with every version of the AWS client:
//!
//! ```
//! # mod dlocks { pub use dlock_core::*; pub use dlock_dynamo as dynamo; }
//! use dlocks::FencingToken;
//! use dlocks::dynamo::fence::Fence;
//!
//! let fence = Fence::exclusive("fence", FencingToken(42)); // `guard.token()`
//! assert_eq!(fence.condition(), "attribute_not_exists(#dlock_fence) OR #dlock_fence <= :dlock_token");
//! assert_eq!(fence.assignment(), Some("#dlock_fence = :dlock_token"));
//! assert_eq!(fence.names(), [("#dlock_fence", "fence")]);
//! assert_eq!(fence.numbers(), [(":dlock_token", "42".to_owned())]);
//! ```
//!
//! Reads must also check the token and store it in the item, but `GetItem` can't do that. So use `UpdateItem` for reads
//! as well. Here is an example with the Rust client:
//!
//! ```text
//! let update = |expression: String| {
//!     let mut update = client.update_item().table_name("accounts").key("id", AttributeValue::S("7".into()))
//!         .update_expression(expression).condition_expression(fence.condition());
//!     for (name, attribute) in fence.names() {
//!         update = update.expression_attribute_names(name, attribute);
//!     }
//!     for (name, number) in fence.numbers() {
//!         update = update.expression_attribute_values(name, AttributeValue::N(number));
//!     }
//!     update
//! };
//! let assignment = fence.assignment().unwrap();
//!
//! let read = update(format!("SET {assignment}")).return_values(ReturnValue::AllNew).send().await?;
//! let balance = work_out(&read.attributes.unwrap()["balance"]).await;
//! update(format!("SET balance = :balance, {assignment}"))
//!     .expression_attribute_values(":balance", AttributeValue::N(balance)).send().await?;
//! ```
//!
//! A `ConditionalCheckFailedException` means that a later holder has already stored its larger token in the item. The
//! rejected request has no effect. `UpdateItem` creates the item if it does not exist.
//!
//! A `PutItem` replaces the whole item, so the new item must contain the token in the same attribute. To combine the
//! fence with your own condition, write `(yours) AND (fence)`.

use dlock_core::FencingToken;

/// The expressions that add a fencing token check to a DynamoDB request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fence {
    attribute: String,
    token: FencingToken,
    writes: bool,
}

impl Fence {
    /// Creates the fence for the holder of an exclusive lock. `attribute` is the name of a numeric attribute that is
    /// reserved for the fencing token.
    pub fn exclusive(attribute: impl Into<String>, token: FencingToken) -> Self {
        Self { attribute: attribute.into(), token, writes: true }
    }

    /// Creates the fence for a holder of a shared lock or a permit. `floor` is the `fence_floor` of the holder's guard.
    /// The holder's requests succeed until a later exclusive holder accesses the item.
    pub fn shared(attribute: impl Into<String>, floor: FencingToken) -> Self {
        Self { attribute: attribute.into(), token: floor, writes: false }
    }

    /// The `ConditionExpression`. Put it in parentheses when you combine it with another condition.
    pub fn condition(&self) -> &'static str {
        "attribute_not_exists(#dlock_fence) OR #dlock_fence <= :dlock_token"
    }

    /// The assignment for the `SET` clause of the `UpdateExpression`. The result is `None` for shared holders, because
    /// they do not change the fence.
    pub fn assignment(&self) -> Option<&'static str> {
        self.writes.then_some("#dlock_fence = :dlock_token")
    }

    /// The `ExpressionAttributeNames`.
    pub fn names(&self) -> [(&'static str, &str); 1] {
        [("#dlock_fence", &self.attribute)]
    }

    /// The `ExpressionAttributeValues`, each of type `N`.
    pub fn numbers(&self) -> [(&'static str, String); 1] {
        [(":dlock_token", self.token.to_string())]
    }
}
