//! Traces through registered actors, topics and keyed actors.

use actix::prelude::*;
use actix_memberlist::TracedAddr;
use actix_memberlist::handler_fn;
use actix_memberlist_services::{Keyed, Services, TopicEvent};
use actix_web::{App, HttpRequest, test as web_test, web};
use opentelemetry::trace::SpanId;
use tokio::time::sleep;
use tracing::Instrument;

use super::*;

const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";

fn traceparent(flags: &str) -> String {
    format!("00-{TRACE_ID}-b7ad6b7169203331-{flags}")
}

async fn start_services<const N: usize>(cluster: &TestCluster) -> [(Cluster, Services); N] {
    cluster.start(N, async |node| Services::start(&node).await.unwrap()).await;
    cluster.run_for(SETTLE_TIME).await;
    std::array::from_fn(|i| (cluster.node(i), cluster.app(i)))
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct AddItem;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Order(String);

/// Keeps a cart busy, so that later requests wait in its queue.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Stall;

#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Cart(u32);

impl Actor for Cart {
    type Context = Context<Self>;

    fn started(&mut self, _: &mut Context<Self>) {
        drop(tracing::info_span!("started"));
    }
}

impl Handler<AddItem> for Cart {
    type Result = ResponseFuture<u32>;

    fn handle(&mut self, _: AddItem, _: &mut Context<Self>) -> Self::Result {
        self.0 += 1;
        let items = self.0;
        Box::pin(async move {
            sleep(Duration::from_millis(5)).await;
            work();
            items
        })
    }
}

impl Handler<Stall> for Cart {
    type Result = AtomicResponse<Self, ()>;

    fn handle(&mut self, _: Stall, _: &mut Context<Self>) -> Self::Result {
        work();
        AtomicResponse::new(Box::pin(sleep(Duration::from_secs(1)).into_actor(self)))
    }
}

fn host_carts(services: &Services) -> Keyed {
    let carts = services.keyed("cart", async |_| Ok(Cart::default()));
    let carts = carts.handles::<AddItem>().handles::<Stall>();
    carts.keep_state().start().unwrap()
}

/// Returns a key whose actor runs on `node`.
fn key_on(carts: &Keyed, node: &Cluster) -> String {
    let id = Some(node.view().local().id.clone());
    (0..1000).map(|i| format!("user-{i}")).find(|key| carts.at(key).node() == id).unwrap()
}

/// Orders two items. The cart's host stops hosting between them.
async fn order_twice(
    request: HttpRequest,
    user: web::Path<String>,
    services: web::Data<Services>,
    first_host: web::Data<Keyed>,
) -> String {
    let span = continue_trace("POST", request.headers().get("traceparent").unwrap().to_str().unwrap());
    let respond = async {
        let orders = services.find::<Order>("orders").unwrap();
        let order = Order(user.into_inner());
        orders.ask(&order, TIMEOUT).await.unwrap();
        first_host.stop_hosting().await;
        orders.ask(&order, TIMEOUT).await.unwrap().to_string()
    };
    respond.instrument(span).await
}

#[test]
fn one_trace_spans_http_three_nodes_and_a_keyed_actor_that_moves() {
    traced(async |cluster, traces| {
        let [(a, on_a), (b, on_b), (c, on_c)] = start_services(&cluster).await;
        let (_second_host, first_host) = (host_carts(&on_a), host_carts(&on_c));
        let carts = on_b.keys("cart");
        let orders =
            handler_fn(async move |Order(user)| carts.at(&user).ask(&AddItem, TIMEOUT).await.unwrap());
        let _orders = on_b.register("orders", orders).unwrap();
        cluster.run_for(TIMEOUT).await;

        let uri = format!("/orders/{}", key_on(&first_host, &c));
        let app = App::new().app_data(web::Data::new(on_a)).app_data(web::Data::new(first_host));
        let app = web_test::init_service(app.route("/orders/{user}", web::post().to(order_twice))).await;
        let request =
            web_test::TestRequest::post().uri(&uri).insert_header(("traceparent", traceparent("01")));
        assert_eq!(web_test::call_and_read_body(&app, request.to_request()).await, "2");
        cluster.run_for(SETTLE_TIME).await;

        // The starts of the actor belong to no request. All other spans are in the client's trace.
        let (starts, others): (Vec<_>, Vec<_>) =
            traces.all().into_iter().partition(|span| span.name == "started");
        assert_eq!(starts.iter().map(|span| span.parent_span_id).collect::<Vec<_>>(), [SpanId::INVALID; 2]);
        for span in others {
            assert_eq!(span.span_context.trace_id().to_string(), TRACE_ID);
            assert!(["POST", Order::KIND, AddItem::KIND, "work"].contains(&&*span.name), "{}", span.name);
        }
        assert_eq!(attribute(&traces.named(Order::KIND)[0], "messaging.destination.name").unwrap(), "orders");
        let mut expected =
            [&c, &a].map(|host| format!("POST > {} > {} > work", hop::<Order>(&b), hop::<AddItem>(host)));
        expected.sort();
        assert_eq!(traces.take_work(), expected);
    });
}

#[test]
fn requests_that_wait_during_a_move_keep_their_own_traces() {
    traced(async |cluster, traces| {
        let [(_, on_a), (b, on_b), (c, on_c)] = start_services(&cluster).await;
        let (first_host, _second_host) = (host_carts(&on_b), host_carts(&on_c));
        cluster.run_for(TIMEOUT).await;
        let cart = on_a.keys("cart").at(&key_on(&first_host, &b));
        let add_after = async |millis, name: &str| {
            sleep(Duration::from_millis(millis)).await;
            let span = tracing::info_span!("caller", otel.name = name);
            cart.ask(&AddItem, TIMEOUT).instrument(span).await.unwrap();
        };
        let move_away = async {
            sleep(Duration::from_millis(200)).await;
            first_host.stop_hosting().await;
        };
        // One request waits on the old host when the move begins. The other waits for the state on the new host.
        let stall = cart.ask(&Stall, TIMEOUT).instrument(caller());
        tokio::join!(stall, add_after(100, "before"), move_away, add_after(600, "during")).0.unwrap();
        cart.ask(&AddItem, TIMEOUT).await.unwrap();
        cluster.run_for(SETTLE_TIME).await;

        let attempts: Vec<_> = traces.named(AddItem::KIND).iter().map(|span| traces.path(span)).collect();
        assert!(attempts.contains(&format!("before > {}", hop::<AddItem>(&b))), "{attempts:?}");
        let expected = [
            format!("before > {} > work", hop::<AddItem>(&c)),
            format!("caller > {} > work", hop::<Stall>(&b)),
            format!("during > {} > work", hop::<AddItem>(&c)),
            "work".into(),
        ];
        assert_eq!(traces.take_work(), expected);
    });
}

#[test]
fn recipient_of_a_name_keeps_the_span_of_its_caller() {
    traced(async |cluster, traces| {
        let [(_, on_a), (b, on_b)] = start_services(&cluster).await;
        let _notes = on_b.register("notes", handler_fn(async |_: Note| work())).unwrap();
        cluster.run_for(SETTLE_TIME).await;
        let recipient = on_a.recipient::<Note>("notes", TIMEOUT).unwrap();
        caller().in_scope(|| recipient.send(Note::default())).await.unwrap();
        recipient.send(Note::default()).await.unwrap();
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(traces.take_work(), [format!("caller > {} > work", hop::<Note>(&b)), "work".into()]);
    });
}

struct Subscriber;

impl Actor for Subscriber {
    type Context = Context<Self>;
}

impl Handler<TopicEvent<Note>> for Subscriber {
    type Result = ();

    fn handle(&mut self, _: TopicEvent<Note>, _: &mut Context<Self>) {
        work();
    }
}

#[test]
fn subscribers_link_to_the_publisher() {
    traced(async |cluster, traces| {
        let [(a, on_a), (b, on_b)] = start_services(&cluster).await;
        let topic = on_a.topic::<Note>("news");
        let _local = topic.subscribe(handler_fn(async |_: TopicEvent<Note>| work())).unwrap();
        let _remote = on_b.topic::<Note>("news").subscribe(TracedAddr::start(Subscriber)).unwrap();
        // The first message is published before the publisher knows the remote subscriber, and is sent later.
        for len in [0, 0, LARGE] {
            let span = caller();
            let publisher = context_of(&span);
            drop(span.in_scope(|| topic.publish(&Note("x".repeat(len)))).unwrap());
            cluster.run_for(SETTLE_TIME).await;

            for span in traces.named(Note::KIND) {
                let links: Vec<_> =
                    span.links.iter().map(|link| link.span_context.span_id().to_bytes()).collect();
                assert_eq!(links, [publisher.span_id()]);
                assert_ne!(span.span_context.trace_id().to_bytes(), publisher.trace_id());
                assert_eq!(attribute(&span, "messaging.destination.name").unwrap(), "news");
            }
            let mut expected = [&a, &b].map(|node| format!("{} > work", hop::<Note>(node)));
            expected.sort();
            assert_eq!(traces.take_work(), expected);
        }
    });
}

#[test]
fn unsampled_publication_starts_no_sampled_trace() {
    traced(async |cluster, traces| {
        let [(_, on_a), (_, on_b)] = start_services(&cluster).await;
        let (recipient, mut events) = actix_memberlist::channel();
        let _subscription = on_b.topic::<Note>("news").subscribe(recipient).unwrap();
        cluster.run_for(SETTLE_TIME).await;
        let topic = on_a.topic::<Note>("news");
        drop(
            continue_trace("caller", &traceparent("00"))
                .in_scope(|| topic.publish(&Note::default()))
                .unwrap(),
        );
        assert!(!context_of(&events.recv().await.unwrap().1.span()).is_sampled());
        cluster.run_for(SETTLE_TIME).await;
        assert_eq!(traces.all().len(), 0);
    });
}
