//! Tests that warnings unrelated to a cancelled synchronous replication wait do not fail a commit.
//! Also tests that a superuser can repair a primary that still rejects clients.

use regent_engine::Engine;

use crate::rig::{LONG, Rig, epoch};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_warnings_fail_no_commit_and_a_superuser_repairs_a_closed_primary() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let (admin, handle) = (primary.admin(&rig).await, primary.handle());
    // One trigger fires in the statement, as the warning of a wraparound comes. The other fires in the
    // commit.
    let triggers = "CREATE FUNCTION public.say() RETURNS trigger LANGUAGE plpgsql AS
          $$ BEGIN RAISE WARNING 'database must be vacuumed'; RETURN NEW; END $$;
        CREATE TRIGGER early BEFORE UPDATE ON regent.canary
          FOR EACH ROW EXECUTE FUNCTION public.say();
        CREATE CONSTRAINT TRIGGER late AFTER INSERT ON regent.epoch DEFERRABLE INITIALLY DEFERRED
          FOR EACH ROW EXECUTE FUNCTION public.say()";
    admin.batch_execute(triggers).await.unwrap();
    primary.pg.commit_canary(LONG).await.unwrap();
    primary.pg.write_epoch(epoch(2), &handle, LONG).await.unwrap();

    admin
        .batch_execute("ALTER TABLE regent.epoch ADD CONSTRAINT few CHECK (revision < 3)")
        .await
        .unwrap();
    primary.pg.close_clients(&handle, LONG).await.unwrap();
    assert!(primary.pg.write_epoch(epoch(3), &handle, LONG).await.is_err());
    assert!(primary.session(&rig, "dba", "postgres").await.is_err());
    for role in ["app", "+dba", ""] {
        assert!(primary.pg.admit(Some(role), &handle).await.is_err(), "{role:?}");
    }
    primary.pg.admit(Some("dba"), &handle).await.unwrap();
    let admin = primary.admin(&rig).await;
    admin.batch_execute("ALTER TABLE regent.epoch DROP CONSTRAINT few").await.unwrap();
    assert!(primary.session(&rig, "app", "app").await.is_err());
    primary.pg.write_epoch(epoch(3), &handle, LONG).await.unwrap();
    primary.pg.admit(None, &handle).await.unwrap();
    assert!(!primary.pg.accepts_clients(LONG).await.unwrap());
    assert!(primary.session(&rig, "dba", "postgres").await.is_err());
}
