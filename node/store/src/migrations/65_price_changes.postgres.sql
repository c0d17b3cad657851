-- An older release changes an agent's prices without updating `agent_capabilities.price`, so the trigger marks them as unknown.
CREATE FUNCTION agents_forget_prices() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    UPDATE agent_capabilities SET price = NULL WHERE agent = new.id;
    RETURN NULL;
END
$$;
CREATE TRIGGER agents_forget_prices AFTER UPDATE OF handlers, base_price, own_base_price ON agents FOR EACH ROW
WHEN ((old.handlers, old.base_price, old.own_base_price) IS DISTINCT FROM (new.handlers, new.base_price, new.own_base_price))
EXECUTE FUNCTION agents_forget_prices();
