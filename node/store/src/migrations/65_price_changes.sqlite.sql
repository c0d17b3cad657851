-- An older release changes an agent's prices without updating `agent_capabilities.price`, so the trigger marks them as unknown.
CREATE TRIGGER agents_forget_prices AFTER UPDATE OF handlers, base_price, own_base_price ON agents
WHEN old.handlers IS NOT new.handlers OR old.base_price <> new.base_price OR old.own_base_price IS NOT new.own_base_price
BEGIN
    UPDATE agent_capabilities SET price = NULL WHERE agent = new.id;
END;
