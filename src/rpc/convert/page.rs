//! Client-side support for paginated list responses.

use prost::Message;
use tonic::{Response, Status};

use crate::pb::v1::{self, ListElectionsResponse, ListServicesResponse};

/// A list response that may be one of several pages.
pub trait PaginatedResponse: Message + Default + 'static {
    /// The request for a page.
    type Request: Message + 'static;
    /// Points `request` at the next page. False after the last page.
    fn advance(&self, request: &mut Self::Request) -> bool;
    /// Appends the rows of the next page. An empty page ends the list, even if it claims that more
    /// rows follow.
    fn append(&mut self, page: Self);
    /// Refuses a page that cannot be the answer to `request`.
    fn check(_: &Self::Request, page: Response<Self>) -> Result<Response<Self>, Status> {
        Ok(page)
    }
}

/// Implements `PaginatedResponse`. Each entry gives the response type, its field of rows, its
/// request type, and how the last row determines the next request.
macro_rules! listings {
    ($($answer:ident.$rows:ident of $request:ident $(by $check:ident)?: $step:expr;)+) => {$(
        impl PaginatedResponse for v1::$answer {
            type Request = v1::$request;
            fn advance(&self, request: &mut Self::Request) -> bool {
                advance_request(request, self.$rows.last().filter(|_| self.more), $step)
            }
            fn append(&mut self, page: Self) {
                self.more = page.more && !page.$rows.is_empty();
                self.$rows.extend(page.$rows);
            }
            $(fn check(request: &Self::Request, page: Response<Self>) -> Result<Response<Self>, Status> {
                $check(&request.after, page)
            })?
        }
    )+};
}

fn advance_request<Q, Row>(request: &mut Q, last: Option<&Row>, step: fn(&mut Q, &Row)) -> bool {
    last.inspect(|last| step(request, last)).is_some()
}

listings! {
    ListElectionsResponse.elections of ListElectionsRequest by check_page_advances:
        |next, last| next.after = last.name.clone();
    ListServicesResponse.services of ListServicesRequest by check_page_advances:
        |next, last| next.after = last.spec.as_ref().map_or("", |spec| &spec.name).to_owned();
    ListOperationsResponse.operations of ListOperationsRequest:
        |next, last| (next.after_service, next.after) = (last.service.clone(), last.id);
    ListHealthResponse.services of ListHealthRequest: |next, last| next.after = last.service.clone();
    ListRolesResponse.roles of ListRolesRequest: |next, last| next.after = last.service.clone();
    ShowRecoveryResponse.services of ShowRecoveryRequest: |next, last| next.after = last.service.clone();
    SimulateResponse.forecasts of SimulateRequest: |next, last| next.after = last.service.clone();
}

/// A page of a list.
pub trait NameOrderedPage {
    /// Returns whether more pages follow, and the last name on this page.
    fn end(&self) -> (bool, Option<&str>);
}

impl NameOrderedPage for ListElectionsResponse {
    fn end(&self) -> (bool, Option<&str>) {
        (self.more, self.elections.last().map(|row| row.name.as_str()))
    }
}

impl NameOrderedPage for ListServicesResponse {
    fn end(&self) -> (bool, Option<&str>) {
        let spec = self.services.last().and_then(|row| row.spec.as_ref());
        (self.more, spec.map(|spec| spec.name.as_str()))
    }
}

/// Checks that a page advances beyond `after` if it claims that more rows follow. Otherwise a
/// caller that fetches page after page would loop forever.
///
/// # Errors
/// INTERNAL if the page claims more rows but has no name that sorts after `after`.
pub fn check_page_advances<P: NameOrderedPage>(
    after: &str,
    page: Response<P>,
) -> Result<Response<P>, Status> {
    match page.get_ref().end() {
        (true, last) if last.is_none_or(|last| last <= after) => Err(Status::internal(format!(
            "the coordinator reported more results after {after:?}, but returned none"
        ))),
        _ => Ok(page),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pb::v1::Election;

    #[test]
    fn the_next_page_begins_after_the_last_row_and_an_empty_page_ends_the_list() {
        let page = |ids: &[u64], more| {
            let row = |&id: &u64| v1::Operation { service: "a".into(), id, ..Default::default() };
            v1::ListOperationsResponse {
                operations: ids.iter().map(row).collect(),
                more,
                stamp: None,
            }
        };
        let (mut all, mut next) = (page(&[1, 2], true), v1::ListOperationsRequest::default());
        all.append(page(&[5], true));
        assert!(all.advance(&mut next));
        assert_eq!((all.operations.len(), &*next.after_service, next.after), (3, "a", 5));
        all.append(page(&[], true));
        assert!(!all.advance(&mut next) && !page(&[1], false).advance(&mut next));
    }

    #[test]
    fn a_page_that_does_not_get_on_is_refused() {
        let page = |names: &[&str], more| {
            let row = |name: &&str| Election { name: (*name).into(), ..Election::default() };
            let elections = names.iter().map(row).collect();
            Response::new(ListElectionsResponse { elections, more, ..Default::default() })
        };
        assert!(check_page_advances("", page(&["a", "b"], true)).is_ok());
        assert!(check_page_advances("b", page(&["c"], true)).is_ok());
        assert!(check_page_advances("b", page(&[], false)).is_ok());
        for stuck in [page(&[], true), page(&["b"], true), page(&["a"], true)] {
            assert!(check_page_advances("b", stuck).is_err());
        }
        let nameless = ListServicesResponse { more: true, ..Default::default() };
        assert!(check_page_advances("", Response::new(nameless)).is_err());
    }
}
