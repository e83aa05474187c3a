//! Checks that `#[async_impl]` methods behave like `#[async_trait]` methods.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker},
};

use tonic::async_trait;
use waxseal_async_impl::async_impl;

type Reader<'a> = &'a mut (dyn FnMut(&str) + Send);

#[async_trait]
trait Service {
    type Length;
    async fn read(&self, text: &str, reader: Reader<'_>, length: usize) -> Self::Length;
    async fn hold(&self, guard: Arc<()>);
}

struct Padding(usize);

#[async_impl]
impl Service for Padding {
    type Length = usize;

    async fn read(&self, text: &str, reader: Reader<'_>, mut length: usize) -> Self::Length {
        reader(text);
        length += text.len();
        length + self.0
    }

    async fn hold(&self, _: Arc<()>) {
        std::future::pending::<()>().await;
    }
}

#[test]
fn a_method_can_borrow_its_arguments() {
    let service: &dyn Service<Length = usize> = &Padding(100);
    let mut seen = String::new();
    let mut reader = |text: &str| seen.push_str(text);
    let mut context = Context::from_waker(Waker::noop());
    let length = service
        .read("abc", &mut reader, 20)
        .as_mut()
        .poll(&mut context);
    assert_eq!((length, seen.as_str()), (Poll::Ready(123), "abc"));
}

#[test]
fn an_unused_argument_lives_as_long_as_the_future() {
    let guard = Arc::new(());
    let mut future = Padding(0).hold(guard.clone());
    let mut context = Context::from_waker(Waker::noop());
    assert!(future.as_mut().poll(&mut context).is_pending());
    assert_eq!(Arc::strong_count(&guard), 2);
    drop(future);
    assert_eq!(Arc::strong_count(&guard), 1);
}
